"""Finds the consumer groups that still need events which a restore would leave out.

Retention has waited for the groups before it truncated a stream. A restore to an earlier point repeats that
truncation, but returns the groups to positions before it, and drops their later outputs.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.entry import Entry, Mark
from allsource.storage.model.groups import group_exists, group_of_stream, group_owning, mark_of_group
from allsource.storage.model.restore_point import GroupRewind
from allsource.storage.model.retention_plan import position_in
from allsource.storage.subscriptions.group_records import apply_link, parked_event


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
    rewind, marks = GroupRewind(NUMBER_MAX if horizon_us is None else horizon_us), dict[str, Mark]()
    ends: dict[str, int] = {}  # by stream, the position of its last missing event
    parked: dict[str, dict[int, bool]] = {}  # by group and position, whether the event is missing
    for entry in restored:
        rewind.read([entry])
        marks.update(
            (mark.name, mark) for append in entry.appends for mark in append.marks if _is_of_group(mark)
        )
        for located in entry.located_parts():
            part = located.part
            first, last = missing.get(part.stream, (0, 0))
            if part.first_version <= last and part.last_version >= first:
                ends[part.stream] = (
                    located.first_position + min(last, part.last_version) - part.first_version
                )
            elif (group := group_owning(part.stream)) and "/parked/" in part.stream:
                for link in entry.events_of(located):
                    event = parked_event(link)
                    first, last = missing.get(event.stream, (1, 0)) if event else (1, 0)
                    is_missing = event is not None and first <= event.version <= last
                    apply_link(parked.setdefault(group, {}), link, is_missing)
    needing = {group for group, events in parked.items() if any(events.values())}
    positions = rewind.positions()
    for group in groups:
        follows = position_in(marks.get, group).follows
        if any(end > positions.get(group, 0) and follows(stream) for stream, end in ends.items()):
            needing.add(group)
    return needing & groups


def _is_of_group(mark: Mark) -> bool:
    return mark.name.startswith(mark_of_group(""))
