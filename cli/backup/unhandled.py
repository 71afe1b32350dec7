"""Finds the consumer groups that still need events which a restore would leave out.

Retention has waited for the groups before it truncated a stream. A restore to an earlier point repeats that
truncation, but returns the groups to positions before it, and drops their later outputs.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from allsource.storage.groups.group_records import apply_link, parked_event
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.cleanup.retention_plan import position_in
from allsource.storage.model.entry import GAP, Entry, Mark, is_filler
from allsource.storage.model.events import Event
from allsource.storage.model.recovery.restore_point import GroupRewind
from allsource.storage.model.stream_names.groups import (
    group_exists,
    group_of_stream,
    group_owning,
    mark_of_group,
)

_MARKS = mark_of_group("")


def groups_in(restored: Iterable[Entry]) -> set[str]:
    """The existing groups whose streams are in these logs."""
    newest = {
        group: entry.events_of(located)[-1].type
        for entry in restored
        for located in entry.located_parts()
        if located.part.chunks and (group := group_of_stream(located.part.stream))
    }
    return {group for group, event_type in newest.items() if group_exists(event_type)}


def groups_that_need(
    groups: set[str],
    missing: Mapping[str, tuple[int, int]],
    restored: Iterable[Entry],
    horizon_us: int | None,
) -> set[str]:
    """`missing` has the first and last missing version of streams, and `restored` their partition's log."""
    rewind, log = GroupRewind(NUMBER_MAX if horizon_us is None else horizon_us), _Log(missing)
    for entry in restored:
        rewind.read([entry])
        log.read(entry)
    positions = rewind.positions()
    return {group for group in groups if log.lacks_events_for(group, positions.get(group, 0))}


class _Log:
    """What a partition's log says about its missing events and its groups."""

    def __init__(self, missing: Mapping[str, tuple[int, int]]) -> None:
        self._missing = missing
        self._marks: dict[str, Mark] = {}
        self._ends: dict[str, int] = {}
        """By stream, the position of its last missing event."""
        self._hole_end = 0
        """The last position whose stream scavenging has removed. It stands in for an unknown end."""
        self._parked: dict[str, dict[int, bool]] = {}
        """By group and position, whether the parked event is missing."""

    def read(self, entry: Entry) -> None:
        if entry.kind == GAP and entry.count:
            self._hole_end = entry.next_position - 1
        for append in entry.appends:
            self._marks.update((mark.name, mark) for mark in append.marks if mark.name.startswith(_MARKS))
        for located in entry.located_parts():
            part = located.part
            _, last = self._missing.get(part.stream, (0, 0))
            if is_filler(part):
                self._hole_end = located.first_position + part.count - 1
            elif part.first_version <= last <= part.last_version:
                self._ends[part.stream] = located.first_position + last - part.first_version
            elif (group := group_owning(part.stream)) and "/parked/" in part.stream:
                for link in entry.events_of(located):
                    apply_link(self._parked.setdefault(group, {}), link, self._parks_missing(link))

    def _parks_missing(self, link: Event) -> bool:
        if (event := parked_event(link)) is None or event.stream not in self._missing:
            return False
        first, last = self._missing[event.stream]
        return first <= event.version <= last

    def lacks_events_for(self, group: str, position: int) -> bool:
        follows = position_in(self._marks.get, group).follows
        later = (stream for stream in self._missing if self._ends.get(stream, self._hole_end) > position)
        return any(self._parked.get(group, {}).values()) or any(map(follows, later))
