"""Turns the objects that `import` reads into events with ids. Pure.

An object is a line as `export` writes it, of which only `stream`, `type` and `data` are required, or a
CloudEvent. `foreign` renames the fields of other formats.

An event without an id gets a hash of its content and of the previous such id in its stream. So the same
input always gives the same ids, and two equal lines get different ones. Each stream has its own chain, so
that correcting a failed line does not change the ids of later lines that other streams have already stored.
"""

import json
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from enum import IntEnum
from functools import lru_cache
from hashlib import blake2b
from itertools import count, repeat

import msgspec

from allsource.cli.event_text.event_fields import Fields, check_keys, id_in, shown_json, string_in
from allsource.cli.event_text.records import Place, Record
from allsource.cli.event_text.schema_versions import KEY as SCHEMA_VERSION
from allsource.cli.transfer.export_format.layout import laid_out_event
from allsource.cli.transfer.export_format.lines import (
    Stored,
    deleted_events_in,
    deletion_in_line,
    event_lines_in,
    section_end_in,
)
from allsource.cli.transfer.inputs.field_list import field_list
from allsource.cli.transfer.inputs.foreign import KEYS, FieldMissing, FieldNames
from allsource.cli.transfer.inputs.id_field import field_id, id_value, plain
from allsource.cli.transfer.inputs.input_names import name_of_rows, named_id
from allsource.cli.transfer.inputs.row_versions import RowVersions
from allsource.cli.transfer.inputs.seen_rows import SeenRows
from allsource.cli.transfer.inputs.times import time_in
from allsource.cli.transfer.stream_state.deletions import DeletedLine, Removal
from allsource.node.http.cloudevents.incoming import Mode, cloud_events
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import Event, NewEvent, event_too_large
from allsource.storage.model.labels import labels_of
from allsource.storage.model.packing import new_tuple
from allsource.storage.model.partition import check_stream_id

NO_ID = bytes(16)
"""What precedes the first derived id of a stream."""

_OTHER_LINES = frozenset(
    ("allsource_export", "cursor", "timer", "ended_timers", "deletion", "deleted_events")
)
_REQUIRED = ("stream", "type", "data")
_ID_KEYS = ("stream", "type", "data", "metadata", "version", "timestamp")
_EMPTY_HASH = blake2b(digest_size=16)
_NOT_STORED = {
    "partition": "the stream's name determines the partition",
    "tag": "a tag is the {part} of the stream's name",
    "tag_number": "the store numbers the events of a tag",
}
"""Keys of an exported event that another program may use for its own data."""
_LABELS_AS_DATA = (
    "the whole object is stored as the event's data, so 'labels' gives it no labels. To label it, name its"
    " fields stream, type and timestamp, and pass --keep-times in place of --stream, --type and --time"
)
_ID_NOT_STORED = "'id' is not a UUID, so only its hash is stored. To keep it, copy it into 'metadata'"
_NOT_AGAIN = "Do that only for other events or another store: this one could store the edited events twice"
_HAS_TIME = (
    "this event has a 'timestamp'. Pass --keep-times to store it with that time, or --new-times to store it"
    " with the current time"
)


class IdSource(IntEnum):
    """Where an event of the input has its id from."""

    OWN = 0
    FIELD = 1
    """The field that `--id` names."""
    DERIVED = 2
    EXPORT = 3


def text_for_id(fields: Fields) -> bytes:
    """What an event contributes to its derived id."""
    text = b"\n".join([_canonical(fields[key]) if key in fields else b"null" for key in _ID_KEYS]) + b"\n"
    if "labels" in fields and (labels := _labels(fields)):
        text += json.dumps(sorted(labels)).encode()
    return text


def derived_id(previous: bytes, text: bytes) -> bytes:
    """A UUID of version 8. This derivation must never change, or a repeated import adds events."""
    hashed = _EMPTY_HASH.copy()  # quicker than a constructor with options
    hashed.update(previous + text)
    raw = bytearray(hashed.digest())
    raw[6], raw[8] = raw[6] & 0x0F | 0x80, raw[8] & 0x3F | 0x80  # the UUID's version and variant
    return bytes(raw)


def is_derived_from(previous: bytes, event: Event) -> bool:
    """Whether a stored event came from the row after the one with this derived id. It can show that only if
    its row had JSON data, and no time or version."""
    texts = {"stream": event.stream, "type": event.type, "labels": event.labels}
    fields = {key: msgspec.json.encode(value) for key, value in texts.items()} | {"data": event.data}
    with suppress(ValueError, InvalidRequest):
        forms = fields, fields | {"metadata": event.metadata or b"null"}  # the import may have added it
        return any(derived_id(previous, text_for_id(form)) == event.id for form in forms)
    return False


def is_derived(event_id: bytes) -> bool:
    """Whether the id may be a derived one: it is a UUID of version 8."""
    return event_id[6] >> 4 == 8


class EventReader:
    """Reads the events of one input, in order. `repeated` counts the events that the input lists more than
    once.

    - `warn` is called once for each kind of input that may be stored otherwise than the user expects.
    - `names` maps another program's fields to those of an event. Without it, no field is renamed.
    - With `dates_exports`, an export's events carry their times even without `keep_times`, for sorting.
    - With `unordered`, a stream's versions may decrease or repeat.
    - `under` is the value of `--events`, and `id_field` that of `--id`.
    - `schema_version` and `version_field` are the values of `--schema-version`.
    - With `input_name`, a derived id is replaced by its `named_id`.
    """

    def __init__(
        self,
        warn: Callable[[str], object] = lambda _: None,
        *,
        names: FieldNames | None = None,
        keep_times: bool = False,
        new_times: bool = False,
        dates_exports: bool = False,
        unordered: bool = False,
        under: str | None = None,
        schema_version: int | None = None,
        version_field: str | None = None,
        id_field: str | None = None,
        input_name: bytes = b"",
    ) -> None:
        self.id_field, self.input_name = id_field, input_name
        self.beginning: Callable[[], Iterable[Record]] = tuple
        """Yields the first objects of the input once more, to list their fields."""
        self.repeated = 0
        self.event_bytes_max = sys.maxsize
        """A larger row is rejected before its id is derived, which takes 30 times its size in memory."""
        self.id_source = IdSource.OWN
        """That of the last event."""
        self.id_value = ""
        """The value of `id_field` in the last event that has its id from there."""
        self._warn = warn
        self._names = names
        self._under = under
        self.schema_versions = RowVersions(version_field, schema_version, warn)
        self._keep_times = keep_times
        self._dates_exports = dates_exports
        self._warnings: set[str] = set()
        self._has_read_event = self._has_read_time = False
        self._unreported_keys = dict(_NOT_STORED)
        self._is_time_chosen = keep_times or new_times
        self._last_versions: dict[str, int] | None = None if unordered else {}
        self._last_keys: tuple[str, ...] | None = None
        self._last_ids: dict[str, bytes] = {}
        self._seen = SeenRows()

    @property
    def type_field(self) -> str | None:
        """The field that has the type, if each whole row is the data of its event."""
        return self._names.paths["type"] if self._names is not None and self._names.wraps else None

    def own_name(self) -> bytes:
        """The name that the rows so far give their input; empty if it has a name, or no derived id."""
        return name_of_rows(self._last_ids.values()) if self._last_ids and not self.input_name else b""

    def read(self, record: Record, fields: Fields, *, in_export: bool = False) -> Stored | None:
        """Convert an object to an event; None if it repeats an earlier one with the same id. Raises
        `InvalidRequest`."""
        self.id_source = IdSource.EXPORT if in_export else IdSource.OWN
        original, is_wrapped = fields, False
        if self._names is not None and not in_export:
            fields = self._renamed(self._names, record, original)
            is_wrapped = self._names.wraps
            # The row looks like an event with labels, but they have become part of its data.
            if "labels" in original and "data" in original and "labels" not in fields:
                self._warn_once(record.place, f"{_LABELS_AS_DATA}. {_NOT_AGAIN}")
        elif "specversion" in fields:
            return self._read_cloud_event(record, fields)
        # The derived id still covers the field of --schema-version, so adding that option changes no id.
        fields_for_id, place, versions = fields, record.place, self.schema_versions
        if self._names is None and versions.field in fields:
            fields = {key: raw for key, raw in fields.items() if key != versions.field}
        # Most rows have the keys of the one before, so what depends on the keys alone is not done again.
        has_other_keys = (keys := tuple(fields)) != self._last_keys
        if has_other_keys:
            self._check_keys(fields, in_export=in_export)
        stream = string_in(fields, "stream")
        check_stream_id(stream)
        id_ = id_in(fields) if in_export else self._id_of_row(stream, fields, original, place)
        content = _with_erasure(fields) if "erased" in fields else fields
        event = laid_out_event(
            content, id_ or self._derived_id(stream, fields_for_id), was_stored=in_export
        )
        # The schema version is not part of a derived id, so a repeat that adds it stores nothing twice.
        if content is fields:
            event = versions.applied(event, original, place, is_wrapped=is_wrapped)
        version = _version(fields["version"]) if "version" in fields else 0
        time_us = time_in(fields, "timestamp") if self._keep_times else 0
        if in_export and self._dates_exports:
            with suppress(InvalidRequest):
                time_us = time_in(fields, "timestamp")
        labels = _labels(fields) if "labels" in fields else ()
        if not (in_export or self._is_time_chosen) and fields.get("timestamp", b"null") != b"null":
            raise InvalidRequest(_HAS_TIME)
        if has_other_keys and "position" not in fields:  # with a position, allsource has written the line
            self._check_dropped_keys(fields, place)
        self._last_keys = keys
        parsed = new_tuple(Stored, (stream, version, event, place, time_us, b"", labels))
        if not in_export and id_ is not None and self._is_repeat(parsed, self._content_of(parsed)):
            return None
        if version and not in_export:
            self._check_order(parsed)
        return parsed

    def _check_keys(self, fields: Fields, *, in_export: bool) -> None:
        """Reject missing and unknown keys. For the first object, the error lists the fields."""
        try:
            check_keys(fields, _REQUIRED, KEYS)
        except InvalidRequest as error:
            if in_export or self._names is not None or self._has_read_event:  # options apply to all objects
                raise
            # Without a stream or a type, the other keys are not the problem.
            missing = [f"{key!r} is missing" for key in ("stream", "type") if key not in fields]
            problem = missing[0] if missing else error.message
            raise InvalidRequest(f"{problem}. {self._field_list(fields)}") from None
        self._has_read_event = True

    def _read_cloud_event(self, record: Record, fields: Fields) -> Stored | None:
        parsed = _cloud_event(record)._replace(timestamp_us=self._time_in(fields, "time"))
        parsed = parsed._replace(event=self.schema_versions.applied(parsed.event, fields, record.place))
        # A redelivery may have other attributes, such as `traceparent`.
        content = hash((parsed.event.type, parsed.event.data, frozenset(parsed.labels)))
        return None if self._is_repeat(parsed, content) else parsed

    def _id_of_row(self, stream: str, fields: Fields, original: Fields, place: Place) -> bytes | None:
        """The row's own UUID, or else its id from `--id`; None if the id must be derived."""
        if len(fields["data"]) + len(fields.get("metadata", b"")) > self.event_bytes_max:
            event = laid_out_event(fields, NO_ID, was_stored=False)  # base64 is shorter when decoded
            if (size := len(event.data) + len(event.metadata)) > self.event_bytes_max:
                raise event_too_large(self.event_bytes_max, size)
        try:
            if "id" in fields and (uuid := id_in(fields)):
                return uuid
        except InvalidRequest as error:
            if self.id_field != "id":
                hint = ". To identify the events by it, pass --id id" if self.id_field is None else ""
                raise InvalidRequest(error.message + hint) from None
            self._warn_once(place, _ID_NOT_STORED)
        if self.id_field is None:
            return None
        self.id_source, self.id_value = IdSource.FIELD, id_value(original, self.id_field)
        return field_id(stream, string_in(fields, "type"), self.id_field, self.id_value)

    def other_id(self, row: Stored, fields: Fields) -> bytes:
        """The id that the last row would get with a plain number, or if it had more or fewer fields; empty
        if there is none. A UUID in `id` counts only while all fields are those of an event."""
        field = self.id_field
        if field and self.id_source == IdSource.FIELD and (value := plain(self.id_value)) != self.id_value:
            return field_id(row.stream, row.event.type, field, value)
        if "id" in fields and (field or self._names is not None):
            with suppress(InvalidRequest):
                if self.type_field:
                    return id_in(fields) or b""
                if self.id_source == IdSource.OWN and field is not None:
                    return field_id(row.stream, row.event.type, field, id_value(fields, field))
        return b""

    def time_of(self, record: Record, fields: Fields, *, in_export: bool) -> int:
        """The time that `read` will find. Raises `InvalidRequest`."""
        if self._names is not None and not in_export:
            return time_in(self._renamed(self._names, record, fields), "timestamp")
        is_first_row = not in_export and not self._has_read_time
        # With none of these keys, the input is another program's, and needs options to name its fields.
        if is_first_row and fields.keys().isdisjoint(("specversion", "timestamp", "stream")):
            raise InvalidRequest(f"'stream' is missing. {self._field_list(fields)}")
        self._has_read_time = True
        return time_in(fields, "time" if "specversion" in fields else "timestamp")

    def _renamed(self, names: FieldNames, record: Record, fields: Fields) -> Fields:
        """The fields under the usual keys. If one is missing, the error lists the fields."""
        try:
            return names.renamed(record, fields)
        except FieldMissing as error:
            raise InvalidRequest(f"{error.message}. {self._field_list(fields)}") from None

    def _field_list(self, first: Fields) -> str:
        return field_list(first, self.beginning(), self._under)

    def read_exported(self, text: bytes, first_line: int) -> list[Stored] | None:
        """What `read` returns for each of these lines of an export, parsed and validated by columns. None
        if a line needs `read`, which also explains errors."""
        if (lines := event_lines_in(text)) is None:
            return None
        try:
            for stream in set(lines.streams):
                check_stream_id(stream)
            if any(labels_of("labels", labels) != labels for labels in set(lines.labels)):
                return None
            times = dict.fromkeys(lines.timestamps, 0)
            if self._keep_times or self._dates_exports:
                times = {
                    timestamp: time_in({"timestamp": json.dumps(timestamp).encode()}, "timestamp")
                    for timestamp in times
                }
        except InvalidRequest:
            return None
        # `new_tuple` builds a named tuple quickly from all its fields. Item 0 means outside an array.
        places = map(new_tuple, repeat(Place), zip(count(first_line), repeat(0)))
        rows = zip(
            lines.streams,
            lines.versions,
            lines.events,
            places,
            map(times.get, lines.timestamps),
            repeat(b""),  # no `copy_id`
            lines.labels,
            strict=False,
        )
        return list(map(new_tuple, repeat(Stored), rows))

    def read_deletion(self, record: Record, fields: Fields) -> Removal | DeletedLine:
        """The content of a deletion line. Raises `InvalidRequest`."""
        if "deleted_events" in fields:
            return DeletedLine(*deleted_events_in(record.text))
        deleted, time_us = deletion_in_line(record.text), self._time_in(fields, "timestamp")
        return Removal(deleted.stream, deleted, record.place, time_us, deleted_us=time_us)

    def is_event(self, fields: Fields, record: Record, *, in_export: bool) -> bool:
        """False for an export's header, the end of a section, a timer or a deletion."""
        if _OTHER_LINES.isdisjoint(fields):
            return True
        return not (
            "allsource_export" in fields
            or ("cursor" in fields and section_end_in(record.text))
            or self.is_timer(fields, in_export=in_export)
            or self.is_deletion(fields, in_export=in_export)
        )

    def is_deletion(self, fields: Fields, *, in_export: bool) -> bool:
        """Whether an object is a deletion line, or a line of deleted events."""
        if "deletion" in fields:
            is_line = fields.keys() <= {"deletion", "timestamp"}
        else:
            is_line = "deleted_events" in fields and len(fields) == 1
        return is_line and (in_export or self._names is None)

    def is_timer(self, fields: Fields, *, in_export: bool) -> bool:
        """Whether an object is a timer line."""
        return fields.keys() in ({"timer"}, {"ended_timers"}) and (in_export or self._names is None)

    def _time_in(self, fields: Fields, key: str) -> int:
        return time_in(fields, key) if self._keep_times else 0

    def _check_dropped_keys(self, fields: Fields, place: Place) -> None:
        """Warn once of each key that is accepted but not stored."""
        for key in [key for key in self._unreported_keys if key in fields]:
            reason = self._unreported_keys.pop(key)
            self._warn(
                f"{place}: {key!r} is not stored, because {reason}; move it into 'metadata' to keep it."
                f" {_NOT_AGAIN}"
            )

    def _check_order(self, parsed: Stored) -> None:
        """Reject a row whose version is below that of its stream's previous row. An equal version needs an
        id, which shows whether the row is another event."""
        if self._last_versions is None:
            return
        if parsed.version < (previous := self._last_versions.get(parsed.stream, 0)):
            raise InvalidRequest(
                f"version {parsed.version} of {parsed.stream!r} follows version {previous}. Sort the input"
                " by version and remove repeated rows, or pass --unordered to store every row in the order"
                " of the input"
            )
        if parsed.version == previous and self.id_source == IdSource.DERIVED:
            raise InvalidRequest(
                f"version {previous} of {parsed.stream!r} occurs twice, as in joined files that overlap."
                " Remove the repeated row, or pass --unordered if the rows are different events"
            )
        self._last_versions[parsed.stream] = parsed.version

    def _derived_id(self, stream: str, fields: Fields) -> bytes:
        self.id_source = IdSource.DERIVED
        self._last_ids[stream] = id_ = derived_id(self._last_ids.get(stream, NO_ID), text_for_id(fields))
        return named_id(self.input_name, id_) if self.input_name else id_

    def _content_of(self, row: Stored) -> int:
        event = row.event
        data = event.data if self.id_field is None else comparable(event.data)
        return hash((event.type, data, event.metadata, event.encoding, frozenset(row.labels)))

    def _is_repeat(self, parsed: Stored, content: int) -> bool:
        if is_repeat := self._seen.is_repeat(parsed, content):
            self.repeated += 1
        return is_repeat

    def _warn_once(self, place: Place, message: str) -> None:
        if message not in self._warnings:
            self._warnings.add(message)
            self._warn(f"{place}: {message}")


def _with_erasure(fields: Fields) -> Fields:
    """The fields with empty data if the event is erased, so that it is stored as an erased event."""
    if (erased := fields["erased"]) == b"false":
        return fields
    if erased != b"true" or not {fields["data"], fields.get("metadata", b"null")} <= {b"null", b'""'}:
        raise InvalidRequest("erased must be false, or true for an event without data and metadata")
    return {**fields, "data": b'""', "encoding": b'"json+base64"', "metadata": b"null"}


def _labels(fields: Fields) -> tuple[str, ...]:
    """The labels in a JSON array. A cell of a CSV file has that array as text, or is empty."""
    raw = fields["labels"]
    text = string_in(fields, "labels").strip() if raw[:1] == b'"' else raw
    try:
        given = _decode_labels(text or "null")
    except ValueError:
        raise InvalidRequest(
            f'labels must be an array of strings, such as ["customer:7"], not {shown_json(raw)}'
        ) from None
    labels = labels_of("labels", given)
    if labels and fields.get("erased") == b"true":
        raise InvalidRequest("an erased event cannot have labels")
    return labels


def _version(raw: bytes) -> int:
    if not raw.isdigit() or len(raw) > 18:  # 18 digits always fit in 64 bits
        raise InvalidRequest(f"version must be the event's number in its stream, not {shown_json(raw)}")
    return int(raw)


def content_digest(event: Event | NewEvent, labels: Iterable[str], *, with_metadata: bool = True) -> int:
    """A hash of what an edit can change. It ignores the schema version, which a repeated import may add."""
    metadata: object = event.metadata if with_metadata else b""
    if metadata:
        with suppress(ValueError, RecursionError):
            if isinstance(metadata := json.loads(comparable(event.metadata)), dict):
                metadata.pop(SCHEMA_VERSION, None)
    return hash((event.type, comparable(event.data), repr(metadata or None), frozenset(labels)))


@lru_cache(maxsize=2)  # the data and the metadata of the current row, which two checks compare
def comparable(raw: bytes) -> bytes:
    """JSON in a canonical form, as it enters a derived id. Other data is returned unchanged."""
    try:
        return raw and _canonical(raw)
    except ValueError:
        return raw


def _canonical(raw: bytes) -> bytes:
    """A text that does not depend on white space, key order or escapes. Numbers count as written."""
    if raw and raw[0] not in b"[{" and raw.isascii() and _BACKSLASH not in raw:
        return raw
    try:
        return _encode_sorted(_decode_texts(raw))  # a row of a CSV file has no numbers
    except ValueError:
        pass
    try:
        value = _decode_keeping_digits(raw.decode())
        try:
            return _encode_sorted(value)
        except UnicodeEncodeError:  # msgspec rejects an unpaired surrogate
            text = json.dumps(value, sort_keys=True, separators=(",", ":"), ensure_ascii=False)
            return text.encode(errors="surrogatepass")
    except RecursionError:
        return raw


_BACKSLASH = ord("\\")
_decode_labels = msgspec.json.Decoder(list[str] | None).decode
_decode_texts = msgspec.json.Decoder(dict[str, str]).decode
_decode_keeping_digits = json.JSONDecoder(
    parse_int="#".__add__, parse_float="#".__add__, parse_constant=str
).decode
"""Parses each number as a string, such as "#1.50", so that its digits survive."""
_encode_sorted = msgspec.json.Encoder(order="sorted").encode


def _cloud_event(record: Record) -> Stored:
    """The event that `POST /v1/append` stores for this CloudEvent."""
    ((subject, draft, labels),) = cloud_events(Mode.STRUCTURED, (), record.text, 1)
    if subject is None:
        raise InvalidRequest("subject: is missing; in a CloudEvent it names the event's stream")
    check_stream_id(subject)
    metadata = draft.metadata.raw if draft.metadata else b""
    event = NewEvent(draft.type, draft.data.raw, metadata, draft.data.encoding, draft.id)
    return Stored(subject, version=0, event=event, place=record.place, labels=labels)
