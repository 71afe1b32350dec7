"""Rejects an input whose rows may be stored under other ids, because `--id` was added, dropped or changed.

A field id can be computed again, so a lookup proves that a row has had one, even after its deletion. A
derived id cannot, because the input may have gained the field or lost its first rows. With `--id`, a row is
therefore in doubt if it is old enough to be an imported event of its type that has another kind of id.
"""

from __future__ import annotations

import shlex
import struct
from contextlib import aclosing, suppress
from functools import partial

from allsource.cli.event_fields import Fields
from allsource.cli.records import Place
from allsource.cli.transfer.deleted_copies import COPY_KEY_BYTES
from allsource.cli.transfer.deletions import copy_key
from allsource.cli.transfer.destination import Destination, at_line
from allsource.cli.transfer.events import comparable
from allsource.cli.transfer.forgotten import ZONE_US
from allsource.cli.transfer.id_field import is_from_field, possible_ids
from allsource.cli.transfer.lines import Stored
from allsource.cli.transfer.repeats import is_derived
from allsource.client import AccessDenied, Event, InvalidRequest
from allsource.storage.concurrency.tasks import for_each

_SAMPLED_STREAMS = 100
"""Inputs overlap at their ends, so the first and last rows of this many streams are looked up."""
_ROW = struct.Struct("<16s5q")
"""An id, the hashes of the type and of the whole row, a time and a place."""
_OTHER_FIELD = (
    "stream {stream!r} has or had this event from an import with --id {field}. Pass that option, or the"
    " event would be stored twice. If that field does not identify the events, remove the imported ones"
    " from the input, and add --new-events"
)
_OTHER_KIND = (
    "stream {stream!r} {has} this event from an import with other options or without this --id, so it would"
    " be stored twice. Repeat the earlier options. To change them, remove the events that were imported"
    " with them from the input, also deleted and erased ones, and add --new-events"
)


class IdChanges:
    """`field` is the value of `--id`. With `new_events`, only an equal row counts as imported."""

    def __init__(self, field: str | None, *, new_events: bool) -> None:
        self._field, self._new_events = field, new_events
        self._rows: dict[str, bytearray] = {}
        self._first: dict[str, tuple[Stored, Fields]] = {}
        self._last: dict[str | None, tuple[Stored, Fields]] = {}
        """Under None, the last row of the other streams."""

    def add(self, item: Stored, row: Fields, time_us: int, *, is_wrapped: bool) -> None:
        """Take a row without a UUID of its own. `time_us` is 0 if it has no time."""
        if len(self._first) < _SAMPLED_STREAMS:
            self._first.setdefault(item.stream, (item, row))
        self._last[item.stream if item.stream in self._first else None] = item, row
        if self._field is not None:
            whole = hash(comparable(item.event.data)) if is_wrapped else 0
            packed = _ROW.pack(item.event.id, hash(item.event.type), whole, time_us, *item.place)
            self._rows.setdefault(item.stream, bytearray()).extend(packed)

    async def check(self, destination: Destination) -> None:
        """Raises `InvalidRequest`."""
        if not self._new_events:
            samples = {each[0].place: each for each in (*self._first.values(), *self._last.values())}
            with_kept_ids = Destination(destination.client, destination.partitions)
            with_kept_ids.finds_kept_ids = True
            await for_each(samples.values(), partial(_check_other_fields, with_kept_ids))
        if self._field is not None:
            await for_each(self._rows, partial(self._check_stream, destination, self._field))

    async def _check_stream(self, destination: Destination, field: str, stream: str) -> None:
        stored = _ImportedEvents(field)
        with suppress(AccessDenied):
            if (head := await destination.head(stream)) is not None:
                async with aclosing(destination.events(stream, head.first_version, head.version)) as events:
                    async for event in events:
                        stored.add(event)
        for id_, type_, whole, time_us, *place in _ROW.iter_unpack(self._rows[stream]):
            is_equal = whole in stored.data
            is_in_doubt = not self._new_events and time_us <= stored.others_until_us.get(type_, -1)
            if (is_equal or is_in_doubt) and stored.keys.isdisjoint(
                (id_[:COPY_KEY_BYTES], copy_key(stream, id_))
            ):
                message = _OTHER_KIND.format(stream=stream, has="has" if is_equal else "may have")
                raise at_line(Place(*place), InvalidRequest(message))


class _ImportedEvents:
    """The events of a stream whose ids an import may have computed."""

    def __init__(self, field: str) -> None:
        self._field = field
        self.keys: set[bytes] = set()
        """The beginnings of their ids."""
        self.data: set[int] = set()
        self.others_until_us: dict[int, int] = {}
        """By the hash of a type, the latest time of a row whose id did not come from the field."""

    def add(self, event: Event) -> None:
        if not is_derived(event.id):
            return
        self.keys.add(event.id[:COPY_KEY_BYTES])
        if event.data:
            self.data.add(hash(comparable(event.data)))
        is_undeleted = int.from_bytes(event.id[COPY_KEY_BYTES:]) <= event.version
        if not (is_undeleted or is_from_field(event.id, self._field)):
            self.others_until_us[hash(event.type)] = event.timestamp_us + ZONE_US


async def _check_other_fields(destination: Destination, sample: tuple[Stored, Fields]) -> None:
    item, row = sample
    fields = possible_ids(item.stream, item.event.type, row)
    ids = list({item.event.id: "", **fields})
    with suppress(AccessDenied):  # the append reports that with its line
        if known := await destination.first_known(item.stream, ids):  # 0 is the row's present id
            message = _OTHER_FIELD.format(stream=item.stream, field=shlex.quote(fields[ids[known]]))
            raise at_line(item.place, InvalidRequest(message))
