"""The OpenAPI 3.1 description of the HTTP API, served at `GET /v1/openapi.json`.

* `operation`: the types that describe a route.
* `parameters`: the parameters that routes share.
* `operations`, `deletions`, `retention`, `groups`,
  `administration`, `backups`: the table, with one `Operation` per route.
* `errors`: the error responses.
* `document`: builds the OpenAPI document for one node's routes and limits.
* `asyncapi`: the AsyncAPI document for subscriptions.

**To add a route**, add its `Operation` to the table under `METHOD /path`. The request schema comes from the
type that decodes the body (`json_bodies`), and the response schema from the `TypedDict` in `shapes` that
the response function returns. List errors by class; their statuses and texts are derived. An event stream
is an `Answer` whose shape is the media type `text/event-stream`.

Tests fail for an undescribed route or parameter, a wrong example, and a response that does not match its
schema (`tests/node/http/test_openapi.py`, `test_schemathesis.py`).

The document is built once, when the node starts.
"""
