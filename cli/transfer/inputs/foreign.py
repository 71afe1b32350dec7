"""Finds the stream, type and time in the objects and rows of other programs. Pure."""

import json
from collections.abc import Collection, Mapping

from allsource.cli.event_text.event_fields import EVENT_KEYS, Fields, id_in
from allsource.cli.event_text.records import Record
from allsource.cli.transfer.export_format.layout import LAYOUT_KEYS
from allsource.cli.transfer.inputs.times import check_format, time_at
from allsource.node.http import rawjson
from allsource.storage.model.errors import InvalidRequest

_ORIGIN = ("version", "partition", "position", "tag", "tag_number", "timestamp")
KEYS = dict.fromkeys(("stream", *EVENT_KEYS, *LAYOUT_KEYS, "labels", "schema_version", *_ORIGIN, "erased"))
"""The keys that `import` knows."""


class FieldMissing(InvalidRequest):
    """The first object lacks a field that the options name."""


class FieldNames:
    """Maps objects to the keys that `import` knows. With `--stream order.id --time at`, `paths` is
    `{"stream": "order.id", "timestamp": "at"}`. It can also have `type`, `date` and `schema_version`. Every
    object must have all these fields, except the schema version. `stream` is `--stream-name`, and
    `has_times` is `--keep-times`.

    The first object decides how all are read. If its other keys are those of an event, they keep their
    meaning. Otherwise the whole object is the event's data, so nothing is dropped.
    """

    def __init__(
        self,
        paths: Mapping[str, str],
        time_format: str | None = None,
        stream: str | None = None,
        *,
        has_times: bool = False,
    ) -> None:
        defaults = {"type": "type"} if stream else {"stream": "stream", "type": "type"}
        self.paths = {**defaults, **paths}
        self.given_paths = tuple(paths.values())
        """Those that options name. `paths` also has defaults, and takes the first object's letter case."""
        if has_times:
            self.paths.setdefault("timestamp", "timestamp")
        self._constants = {"stream": json.dumps(stream, ensure_ascii=False).encode()} if stream else {}
        self._time_format = time_format
        check_format(time_format or "")
        self._wraps: bool | None = None  # None until the first object is read

    @property
    def wraps(self) -> bool:
        """Whether each whole object is the data of its event."""
        return bool(self._wraps)

    def renamed(self, record: Record, fields: Fields) -> Fields:
        """The object's fields under the usual keys. Raises `InvalidRequest`."""
        if self._wraps is None:
            self.paths = {key: spelled(path, fields) for key, path in self.paths.items()}
        named = {key: fields.get(path) or value_at(fields, path) for key, path in self.paths.items()}
        named |= self._constants
        named.pop("schema_version", None)  # `RowVersions` reads it
        if not all(named.values()):
            missing = next(self.paths[key] for key, value in named.items() if not value)
            if self._wraps is not None:  # other options would change the ids of the earlier objects
                raise InvalidRequest(f"the field {missing!r} is missing: add it, or remove this event")
            raise FieldMissing(f"the field {missing!r} is missing")
        if "timestamp" in named:
            named["timestamp"] = time_at(named, self._time_format)
            named.pop("date", None)
        if named["stream"].isdigit():  # a numeric id
            named["stream"] = b'"%s"' % named["stream"]
        if named["type"].removeprefix(b"-")[:1].isdigit():  # a number becomes its text, as in CSV
            named["type"] = b'"%s"' % named["type"]
        if self._wraps:
            return {"data": record.text, **named}
        others = {key: value for key, value in fields.items() if key not in self.paths.values()}
        if self._wraps is None:
            self._wraps = not _is_event(others)
        return {"data": record.text, **named} if self._wraps else {**others, **named}


def _is_event(fields: Fields) -> bool:
    """Whether the fields besides stream, type and time are all those of an event."""
    try:
        id_in(fields)
    except InvalidRequest:
        return False
    return "data" in fields and fields.keys() <= {*EVENT_KEYS, "version"} - {"type"}


def value_at(fields: Fields, path: str) -> bytes:
    """The value of a field; empty if it is missing."""
    if path in fields:
        return fields[path]
    key, _, rest = path.partition(".")
    if rest and fields.get(key, b"")[:1] == b"{":
        return value_at(rawjson.members(fields[key]), rest)
    return b""


def spelled(path: str, keys: Collection[str]) -> str:
    """The only key that differs from the path in letter case alone, or else the path."""
    if path in keys or path.partition(".")[0] in keys:
        return path
    matches = [key for key in keys if key.lower() == path.lower()]
    return matches[0] if len(matches) == 1 else path
