"""Decodes msgpack bodies value by value into drafts of an append (`appends`).

Nothing is unpacked generically. A map or list in the wrong position is rejected at its first byte, so
sixteen megabytes of empty arrays cost no more than one. Duplicate keys are detected too.
"""

from collections.abc import Callable, Mapping
from typing import Any

import msgpack

from allsource.node.http import rawjson
from allsource.node.http.appends import (
    NAMES_MAX,
    PARTS_MAX,
    AppendDraft,
    ConditionDraft,
    Content,
    EventDraft,
    StreamDraft,
    TimerDraft,
    event_draft,
    from_base64,
    located,
    too_many,
)
from allsource.storage.model.appends.append import MARKS_MAX, too_many_marks
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import BINARY, event_too_large, too_many_events
from allsource.storage.model.json_text import json_of
from allsource.storage.model.labels import MATCHES_MAX
from allsource.storage.model.timers import TIMERS_MAX


def one_stream(body: bytes, events_max: int, value_bytes_max: int = 0) -> AppendDraft:
    """The body of an append to one stream. With `value_bytes_max`, data and metadata may be msgpack values
    of up to that size, which are stored as JSON."""
    reader = _BodyReader(body, events_max, value_bytes_max)
    known = reader.stream_keys(fail_if=reader.condition)
    fields = reader.whole(lambda: reader.fields(known, ""))
    fail_if = fields.pop("fail_if", None)
    return AppendDraft([StreamDraft(**fields)], fail_if=fail_if)


def several_streams(body: bytes, events_max: int, value_bytes_max: int = 0) -> AppendDraft:
    """The body of an append to several streams."""
    reader = _BodyReader(body, events_max, value_bytes_max)
    known = {
        "streams": reader.streams,
        "expected_tag": reader.scalar,
        "marks": reader.marks,
        "partition": reader.scalar,
        "fail_if": reader.condition,
    }
    return AppendDraft(**reader.whole(lambda: reader.fields(known, "")))


def batch(body: bytes, appends_max: int) -> list[dict[str, Any]]:
    """The items of a batch of appends, with each `stream` decoded and each `append` as written."""
    reader = _BodyReader(body, 0)
    keys: dict[str, _Read] = {"stream": reader.scalar, "append": reader.raw}

    def appends(where: str) -> list[Any]:
        return reader.items(lambda place: reader.fields(keys, place, *keys), where, appends_max)

    return list(reader.whole(lambda: reader.fields({"appends": appends}, "", "appends"))["appends"])


_Read = Callable[[str], Any]


class _BodyReader:
    """Reads one body. Each method reads what it is named after; `where` is the location for errors."""

    def __init__(self, body: bytes, events_max: int, value_bytes_max: int = 0) -> None:
        self._value_bytes_max = value_bytes_max
        self._body = body
        self._unpacker = msgpack.Unpacker(max_buffer_size=len(body) or 1, max_ext_len=0)
        self._unpacker.feed(body)
        self._events_max = events_max
        self._events_left = events_max
        self._timer_counts = {"timers": 0, "cancel_timers": 0}

    def whole(self, read: Callable[[], Any]) -> Any:
        """Call `read`, and raise `InvalidRequest` unless it consumes the whole body."""
        try:
            value = read()
        except msgpack.OutOfData as error:
            raise InvalidRequest("the body is not valid msgpack: it ends too early") from error
        except (ValueError, msgpack.UnpackException) as error:
            what = str(error)[:200] or type(error).__name__
            raise InvalidRequest(f"the body is not valid msgpack: {what}") from error
        if self._unpacker.tell() != len(self._body):
            raise InvalidRequest("the body is not valid msgpack: extra data follows its value")
        return value

    def fields(self, known: Mapping[str, _Read], where: str, *required: str) -> dict[str, Any]:
        """A map with the `known` keys, and at least the `required` ones."""
        what = where[:-1] or "the body"
        if not self._next_is(0x80, 0x8F, 0xDE, 0xDF):
            raise InvalidRequest(f"{what} must be an object with {', '.join(sorted(known))}")
        values: dict[str, Any] = {}
        for _ in range(self._unpacker.read_map_header()):
            key = self.scalar(f"a key of {what}")
            if key not in known:
                excerpt = str(key)[:100]
                raise InvalidRequest(
                    f"{what}: unknown key {excerpt!r}; known are {', '.join(sorted(known))}"
                )
            if key in values:
                raise InvalidRequest(f"{where}{key}: the key {key!r} appears twice in one object")
            values[key] = known[key](f"{where}{key}")
        for key in required:
            if key not in values:
                raise InvalidRequest(f"{what}: {key!r} is missing")
        return values

    def scalar(self, where: str) -> Any:
        """Text, bytes, a number, true, false or nil."""
        if self._next_is(0x80, 0x9F, 0xDC, 0xDF):
            raise InvalidRequest(f"{where}: must not be a list or a map")
        return self._unpacker.unpack()

    def raw(self, where: str) -> bytes:
        """Any value, not unpacked."""
        start = self._unpacker.tell()
        self._unpacker.skip()
        return self._body[start : self._unpacker.tell()]

    def value(self, where: str) -> Any:
        """Any value. It is measured first, because unpacking allocates for every element."""
        start = self._unpacker.tell()
        self._unpacker.skip()
        size = self._unpacker.tell() - start
        if size > self._value_bytes_max:
            raise located(where, event_too_large(self._value_bytes_max, size))
        return msgpack.unpackb(self._body[start : start + size], max_ext_len=0)

    def items(self, read: _Read, where: str, most: int) -> list[Any]:
        """A list of up to `most` maps."""
        claimed = self.length(where)
        if claimed > most:
            raise too_many(where, most, claimed)
        return [read(f"{where}[{i}].") for i in range(claimed)]

    def names(self, where: str) -> list[Any]:
        """A list under one of the keys in `NAMES_MAX`."""
        claimed, most = self.length(where), NAMES_MAX[where.rpartition(".")[2]]
        if claimed > most:
            raise too_many(where, most, claimed)
        return [self.scalar(f"{where}[{i}]") for i in range(claimed)]

    def length(self, where: str) -> int:
        """The declared length of a list."""
        if not self._next_is(0x90, 0x9F, 0xDC, 0xDD):
            raise InvalidRequest(f"{where}: must be a list")
        claimed: int = self._unpacker.read_array_header()
        return claimed

    def stream_keys(self, **others: _Read) -> dict[str, _Read]:
        """The keys that say what happens to one stream, and `others`."""
        return {
            "expected_version": self.scalar,
            "events": self.events,
            "labels": self.names,
            "timers": self.timers,
            "cancel_timers": lambda where: self._counted("cancel_timers", self.names(where)),
            **others,
        }

    def streams(self, where: str) -> list[StreamDraft]:
        known = self.stream_keys(stream=self.scalar)
        return self.items(lambda place: StreamDraft(**self.fields(known, place)), where, PARTS_MAX)

    def timers(self, where: str) -> list[TimerDraft]:
        known: dict[str, _Read] = dict.fromkeys(("name", "due", "delay_ms"), self.scalar)
        known |= {"labels": self.names, "event": lambda place: self.event(f"{place}.")}
        timers = self.items(lambda place: self.fields(known, place, "name", "event"), where, TIMERS_MAX)
        return self._counted("timers", [TimerDraft(**fields) for fields in timers])

    def _counted(self, key: str, timers: list[Any]) -> list[Any]:
        """The limit on timers applies to all streams together."""
        self._timer_counts[key] += len(timers)
        if self._timer_counts[key] > TIMERS_MAX:
            raise too_many(key, TIMERS_MAX, self._timer_counts[key])
        return timers

    def condition(self, where: str) -> ConditionDraft:
        known = {"query": self.query, "after": self.scalar, "history": self.scalar}
        return ConditionDraft(**self.fields(known, f"{where}.", "query"))

    def query(self, where: str) -> list[dict[str, Any]]:
        known = dict.fromkeys(("labels", "types"), self.names)
        return self.items(lambda place: self.fields(known, place), where, MATCHES_MAX)

    def marks(self, where: str) -> list[dict[str, Any]]:
        claimed = self.length(where)
        if claimed > MARKS_MAX:
            raise located(where, too_many_marks(claimed))
        known = dict.fromkeys(("name", "position", "generation"), self.scalar)
        return [self.fields(known, f"{where}[{i}].", "name", "position") for i in range(claimed)]

    def events(self, where: str) -> list[EventDraft]:
        claimed = self.length(where)
        self._events_left -= claimed
        if self._events_left < 0:
            raise located(where, too_many_events(self._events_max, self._events_max - self._events_left))
        return [self.event(f"{where}[{i}].") for i in range(claimed)]

    def event(self, where: str) -> EventDraft:
        names = ("id", "type", "data", "metadata", "encoding", "metadata_encoding")
        known: dict[str, _Read] = dict.fromkeys(names, self.scalar)
        if self._value_bytes_max:
            known["data"] = known["metadata"] = self.value
        fields = self.fields(known, where, "type", "data")
        if self._value_bytes_max:
            _values_as_text(fields, where)
        return event_draft(fields, where, _content)

    def _next_is(self, low: int, high: int, other_low: int, other_high: int) -> bool:
        """Whether the next byte is in one of the two ranges."""
        at: int = self._unpacker.tell()
        if at >= len(self._body):
            raise msgpack.OutOfData
        byte = self._body[at]
        return low <= byte <= high or other_low <= byte <= other_high


def _values_as_text(fields: dict[str, Any], where: str) -> None:
    """Rewrite an event's values as the JSON text that `_content` reads. Nil metadata means none."""
    for key, encoding_key in (("data", "encoding"), ("metadata", "metadata_encoding")):
        value = fields.get(key)
        is_absent = key == "metadata" and value is None
        if not is_absent and not isinstance(value, bytes) and fields.get(encoding_key) in (None, "json"):
            fields[key], fields[encoding_key] = json_of(value, f"{where}{key}"), "json"


def _content(value: Any, where: str, encoding_key: str, encoding: str | None) -> Content:
    if encoding == "base64":
        return from_base64(value.encode() if isinstance(value, str) else None, where)
    if not isinstance(value, bytes):
        raise InvalidRequest(
            f'{where}: in msgpack this must be bin: any bytes, or JSON text with "{encoding_key}": "json"'
        )
    if encoding is None:
        return Content(value, BINARY)
    try:
        rawjson.check_json(value)
    except InvalidRequest as error:
        raise InvalidRequest(f"{where}: {error.message}") from error
    return Content(value)
