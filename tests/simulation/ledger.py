"""A model of deletion: what the commands in a committed log have removed, and what may be missing from it.

It interprets the commands itself and only compares the states that the leader recorded, so it is
independent of `storage.model.deletion.deletions` and `storage.model.cleanup.scavenge`.
"""

import json
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import msgpack

from allsource.storage.model.entry import EVENTS, Entry, Mark
from allsource.storage.model.events import JSON
from allsource.storage.model.expected import ANY, is_met
from allsource.storage.model.partition import DELETIONS
from allsource.storage.model.timer_state.timer_records import QUEUE_MARKS, queued_at, stream_mark_of

Key = tuple[str, int]
"""An event, by its stream and version."""


class State(NamedTuple):
    """A stream as an append or a deletion left it."""

    index: int = 0  # type: ignore[assignment]  # a field, not tuple.index
    cause: bytes = b""
    """The first event id of that append or deletion."""
    version: int = 0
    first: int = 1
    is_deleted: bool = False
    forever: bool = False

    @property
    def visible(self) -> int:
        """The version that an expectation is compared with."""
        return 0 if self.is_deleted else self.version


class Held(NamedTuple):
    """An event in an entry."""

    key: Key
    tag_number: int
    fields: list[Any]
    """Id, type, data, metadata and encoding."""


class Ledger:
    """The effect of one partition's committed entries."""

    def __init__(self, entries: Sequence[Entry] = ()) -> None:
        self.states: dict[str, list[State]] = {}
        """Every state of each stream, oldest first."""
        self.deleted: dict[Key, State] = {}
        """The state that deleted each event."""
        self.blanked: dict[Key, State] = {}
        """The state that erased or deleted each event, whichever came first."""
        self.removable: dict[Key, State] = {}
        """Like `deleted`, and also the state that superseded each deletion record."""
        self.reopened: set[Key] = set()
        """The events that reopened a deleted stream."""
        self.faults: list[str] = []
        """The appends and deletions that the leader should have decided otherwise."""
        self._records: dict[str, Key] = {}
        self._marks: dict[str, Mark] = {}
        for entry in entries:
            self.add(entry)

    def state(self, stream: str) -> State:
        """The stream's newest state."""
        return self.states.get(stream, [State()])[-1]

    def add(self, entry: Entry) -> None:
        """Apply the next committed entry."""
        for append in entry.appends:
            self._marks.update((mark.name, mark) for mark in append.marks)
        for placed in entry.located_parts():
            part = placed.part
            before, key = self.state(part.stream), (part.stream, part.first_version)
            if before.forever:
                self.faults.append(
                    f"entry {entry.index} appends to {part.stream}, which is deleted forever"
                )
            if before.is_deleted:
                self.reopened.add(key)
            after = State(entry.index, part.first_id, part.last_version, before.first)
            self.states.setdefault(part.stream, [State()]).append(after)
            if part.stream.startswith(DELETIONS):
                ((_, _, data, metadata, _),) = msgpack.unpackb(entry.chunks(placed)[0].data)
                self._remove(json.loads(data), json.loads(metadata), key, after)

    def _remove(self, command: dict[str, Any], recorded: dict[str, Any], key: Key, record: State) -> None:
        stream = command["stream"]
        before = self.state(stream)
        after = before._replace(index=record.index, cause=record.cause)
        erased: list[int] = []
        if command["operation"] == "delete":
            forever = before.forever or command.get("forever", False)
            after = after._replace(first=before.version + 1, is_deleted=True, forever=forever)
        elif command["operation"] == "truncate":
            after = after._replace(first=max(before.first, command.get("before", 1)))
        else:
            erased = _versions(command.get("versions", [(1, before.version)]))
        is_possible = max([1, after.first - 1, *erased]) <= before.version
        if not is_possible or not is_met(command.get("expected", ANY), before.visible):
            self.faults.append(f"entry {record.index} applies {command} to {before}")
        self.states.setdefault(stream, [State()]).append(after)
        for version in range(before.first, after.first):
            self.deleted[stream, version] = self.removable[stream, version] = after
        for version in (*range(before.first, after.first), *erased):
            self.blanked.setdefault((stream, version), after)
        if stream in self._records:
            self.removable[self._records[stream]] = after
        self._records[stream] = key
        blank = [one for one in range(after.first, after.version + 1) if (stream, one) in self.blanked]
        if (recorded.get("first_version", 1), _versions(recorded.get("erased", ()))) != (
            after.first,
            blank,
        ):
            self.faults.append(f"entry {record.index} records {recorded} for {after} with {blank} erased")

    def unexplained(self, held: Entry, log: Sequence[Entry]) -> str:
        """Why scavenging cannot have made `held` from the committed `log`; empty if it can."""
        originals = log[held.first_index - 1 : held.index]
        if held.index > len(log) or not held.needs_deletions:
            return "it is not the committed entry"
        if any(one.kind != EVENTS or one.term != held.term for one in originals):
            return "it replaces an entry of another term or kind"
        place = originals[0].first_position, originals[-1].next_position, originals[-1].timestamp_us
        if (held.first_position, held.next_position, held.timestamp_us) != place:
            return "it has other positions or another time"
        kept = dict(events_in(held))
        for original in originals:
            for position, event in events_in(original):
                if not self._may_become(event, kept.get(position)):
                    return f"it lacks or alters the live event {event.key}"
        moves = {mark for append in held.appends for mark in append.marks}
        for mark in (mark for one in originals for append in one.appends for mark in append.marks):
            if mark not in moves and self._marks[mark.name] == mark and not self._is_stale(mark):
                return f"it lacks the newest move {mark}"
        return ""

    def _is_stale(self, mark: Mark) -> bool:
        """Whether it is a place in the queue of timers that its stream has left."""
        name = mark.name
        return name.startswith(QUEUE_MARKS) and self._marks[stream_mark_of(name)].position != queued_at(
            name
        )

    def _may_become(self, event: Held, kept: Held | None) -> bool:
        if kept is None:
            return event.key in self.removable
        blank = event._replace(fields=[*event.fields[:2], b"", b"", JSON])
        return kept == event or (kept == blank and event.key in self.blanked)


def events_in(entry: Entry) -> Iterator[tuple[int, Held]]:
    """The events that an entry holds, by position."""
    for placed in entry.located_parts():
        part = placed.part
        events = [event for chunk in entry.chunks(placed) for event in msgpack.unpackb(chunk.data)]
        for at, fields in enumerate(events):
            number = part.first_tag_number and part.first_tag_number + at
            yield placed.first_position + at, Held((part.stream, part.first_version + at), number, fields)


def data_in(entry: Entry) -> set[Key]:
    """The events of users whose data an entry holds."""
    return {
        one.key for _, one in events_in(entry) if one.fields[2] and not one.key[0].startswith(DELETIONS)
    }


def _versions(ranges: Sequence[Sequence[int]]) -> list[int]:
    return [version for low, high in ranges for version in range(low, high + 1)]
