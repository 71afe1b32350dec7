"""CloudEvents 1.0, stored so that a read returns the same events.

* `attributes`: validates attributes, and converts them to and from metadata.
* `incoming`: decodes the three modes of the HTTP binding into drafts of an append, and recognizes a retry
  that differs only in its trace.
* `outgoing`: renders any stored event as a CloudEvent.

`type` and `data` become the event's type and data. An `id` that is a UUID becomes the event's id; otherwise
a UUID 5 is derived from stream, source and id, so that retries are idempotent. All attributes but `type`
become the metadata: one JSON object with sorted keys.

Trade-offs:

* A UUID is assumed unique across sources. If two sources use one for different events, the second event is
  rejected as an id conflict.
* Attributes are scanned from the text rather than decoded into a map, and their number and size are
  limited.
* Text in binary mode is stored as a JSON string, as in the JSON format. Other data is stored as bytes.
"""
