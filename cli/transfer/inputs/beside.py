"""Gives the events under `--events` the fields beside their array. Pure.

With `--events events --stream session`, the document `{"session": 7, "events": [{"type": "Viewed"}]}` has
the event `{"session":7,"type": "Viewed"}`. An event gets only the fields that options name and that it
lacks, each from the innermost object around it that has one. Derived ids are hashes of the result, so this
must never change.

A field can follow the array, so an event that lacks one waits, and so do the events after it.
"""

import json
from collections import deque
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from allsource.cli.event_text.records import Record
from allsource.cli.transfer.inputs.foreign import spelled, value_at
from allsource.node.http import rawjson
from allsource.storage.model.errors import InvalidRequest

WAITING_BYTES_MAX = 256 << 20
"""Beyond this, the oldest waiting event goes on with the fields that are known."""
_EVENT_BYTES = 400
"""The estimated memory of a waiting event, besides its text."""


@dataclass(slots=True)
class _Object:
    """An object around an array of events."""

    prefix: str
    """Its path in the document, with a final dot."""
    values: dict[str, bytes] = field(default_factory=dict)
    is_complete: bool = False
    given_up: set[str] = field(default_factory=set)
    """The fields for which an event has not waited."""


class _Waiting(NamedTuple):
    record: Record
    lacking: list[str]
    around: tuple[_Object, ...]
    """The innermost object is first."""


class FieldsBeside:
    """The `Surroundings` of a splitter. `paths` are the fields that an event can get. Without
    `has_options`, only plain events get them, and no CloudEvent or line of an export."""

    def __init__(self, paths: Collection[str], *, has_options: bool) -> None:
        self._paths, self._has_options = sorted(set(paths)), has_options
        self._around: tuple[_Object, ...] = ()
        self._waiting = deque[_Waiting]()
        self._waiting_bytes = 0

    def enter(self, prefix: str) -> None:
        self._around = (_Object(prefix), *self._around)

    def leave(self) -> None:
        self._around[0].is_complete, self._around = True, self._around[1:]

    def add_member(self, key: str, raw: bytes) -> bool:
        inner, member, is_named = self._around[0], {key: raw}, False
        for path in self._paths:
            names = (spelled(name, member) for name in (path, path.removeprefix(inner.prefix)))
            if value := next(filter(None, (value_at(member, name) for name in names)), None):
                if path in inner.given_up:
                    raise InvalidRequest(
                        f"the field {path!r} follows more than {WAITING_BYTES_MAX >> 20} MiB of its events:"
                        " move it before their array"
                    )
                inner.values[path], is_named = value, True
        return is_named

    def add_record(self, record: Record) -> None:
        lacking = []
        with suppress(InvalidRequest):  # the import reports an invalid event
            fields = rawjson.members(record.text)
            if self._has_options or ("data" in fields and "specversion" not in fields):
                lacking = [path for path in self._paths if not value_at(fields, spelled(path, fields))]
        self._waiting.append(_Waiting(record, lacking, self._around))
        self._waiting_bytes += len(record.text) + _EVENT_BYTES

    def ready(self) -> Iterator[Record]:
        while self._waiting and (values := self._values_for(self._waiting[0])) is not None:
            record = self._waiting.popleft().record
            self._waiting_bytes -= len(record.text) + _EVENT_BYTES
            yield _with_members(record, values) if values else record

    def _values_for(self, event: _Waiting) -> dict[str, bytes] | None:
        """The values of the fields that the event lacks; None if it must wait."""
        values = {}
        for path in event.lacking:
            for each in event.around:
                if path in each.values:
                    values[path] = each.values[path]
                    break
                if not each.is_complete:
                    if self._waiting_bytes <= WAITING_BYTES_MAX:
                        return None
                    each.given_up.add(path)
        return values


def _with_members(record: Record, values: dict[str, bytes]) -> Record:
    members = b",".join(b"%b:%b" % (json.dumps(path).encode(), raw) for path, raw in values.items())
    rest = record.text[1:]
    return Record(b"{%b%b%b" % (members, b"" if rest.lstrip() == b"}" else b",", rest), record.place)
