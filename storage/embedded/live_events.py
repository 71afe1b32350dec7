"""The events of a log entry that deletions have left.

The result does not depend on how far scavenging has come: the states hide whatever the entry still holds.
"""

from __future__ import annotations

from typing import NamedTuple

from allsource.storage.model.deletions import INTACT, DeletionState, DeletionView
from allsource.storage.model.entry import Entry, PlacedPart
from allsource.storage.model.events import JSON, Event
from allsource.storage.model.partition import DELETIONS


class SliceRange(NamedTuple):
    """Which events of a slice a reader wants: up to `most` from version (or tag number) `start` on."""

    start: int
    most: int
    backward: bool


def state_in(view: DeletionView | None, stream: str) -> DeletionState:
    """The stream's state. A partition without deletions has no view."""
    return INTACT if view is None else view.state_of(stream)


def events_of_slice(
    entry: Entry, part_number: int, wanted: SliceRange, first: int, view: DeletionView | None
) -> list[Event]:
    """The wanted events of one part of an entry, in reading order. `first` is the version or tag number of
    the part's first event. Only chunks that hold a wanted event are unpacked."""
    placed = entry.placed()[part_number]
    part = placed.part
    state = state_in(view, part.stream)
    start, most, backward = wanted
    ahead, deleted = start - first, max(0, state.first_version - part.first_version)
    if backward:
        high = min(ahead, part.count - 1)
        return _events(entry, placed, max(deleted, high - most + 1), high, state)[::-1]
    low = max(deleted, ahead)
    return _events(entry, placed, low, min(part.count, low + most) - 1, state)


def events_of_entry(entry: Entry, view: DeletionView | None, *, records: bool) -> list[Event]:
    """The entry's events in order, with its deletion records if `records` is true."""
    if view is None:
        return entry.events()
    found: list[Event] = []
    for placed in entry.placed():
        part = placed.part
        if part.chunks and (records or not part.stream.startswith(DELETIONS)):
            state = view.state_of(part.stream)
            low = max(0, state.first_version - part.first_version)
            found += _events(entry, placed, low, part.count - 1, state)
    return found


def _events(entry: Entry, placed: PlacedPart, low: int, high: int, state: DeletionState) -> list[Event]:
    found = entry.some_events(placed, low, high) if low <= high else []
    if not state.erased:
        return found
    return [
        event._replace(data=b"", metadata=b"", encoding=JSON)
        if state.blanks(event.version, event.version)
        else event
        for event in found
    ]
