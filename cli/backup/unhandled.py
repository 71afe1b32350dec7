"""Finds the consumer groups that still need events which a restore would leave out.

A restore repeats the later truncations of retention (rule 127), but returns the groups to earlier
positions, at which they may not have handled the truncated events yet (rule 129). A group also needs the
events that it has *parked*: set aside after a failure, for a later retry.
"""

from collections.abc import Iterable, Mapping

from allsource.storage.groups.group_records import apply_link, parked_event
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.cleanup.retention_plan import position_in
from allsource.storage.model.entry import GAP, Entry, Mark, is_filler
from allsource.storage.model.events import Event
from allsource.storage.model.recovery.restore_point import GroupRewind
from allsource.storage.model.stream_names.group_filter import groups_within
from allsource.storage.model.stream_names.groups import (
    group_of_stream,
    group_owning,
    mark_of_group,
)

_GROUP_MARK_PREFIX = mark_of_group("")


def groups_in(restored: Iterable[Entry]) -> dict[str, tuple[str, ...]]:
    """The consumer groups that exist at the end of these restored logs, with the prefixes that their
    filters allow."""
    return groups_within(
        event
        for entry in restored
        for located in entry.located_parts()
        if located.part.chunks and group_of_stream(located.part.stream)  # a scavenged part has no chunks
        for event in entry.events_of(located)
    )


def groups_that_need(
    groups: Mapping[str, tuple[str, ...]],
    missing: Mapping[str, tuple[int, int]],
    restored: Iterable[Entry],
    horizon_us: int | None,
) -> set[str]:
    """Those of `groups` that have not handled a missing event of one partition, or have parked one.

    `missing` maps a stream to its first and last missing version, and `restored` is the partition's log.
    The groups return to their positions at `horizon_us`. With None, they keep their last ones.
    """
    rewind, scan = GroupRewind(NUMBER_MAX if horizon_us is None else horizon_us), _PartitionScan(missing)
    for entry in restored:
        rewind.read([entry])
        scan.read(entry)
    positions = rewind.positions()
    return {name for name in groups if scan.lacks_events_for(name, groups[name], positions.get(name, 0))}


class _PartitionScan:
    """Collects from a partition's log where the missing events were, and what each group has parked."""

    def __init__(self, missing: Mapping[str, tuple[int, int]]) -> None:
        self._missing = missing
        self._marks: dict[str, Mark] = {}
        self._last_missing: dict[str, int] = {}
        """By stream, the position of its last missing event, if the log still has that event's part."""
        self._last_unattributed = 0
        """The last position in a filler or a gap, which name no stream (rule 113). A missing event whose
        part is gone may have been anywhere up to here."""
        self._parked: dict[str, dict[int, bool]] = {}
        """By group and position, whether the parked event is missing."""

    def read(self, entry: Entry) -> None:
        """Note the entry's group marks, missing events and parked events. Call it in log order."""
        if entry.kind == GAP and entry.count:
            self._last_unattributed = entry.next_position - 1
        for append in entry.appends:
            self._marks.update(
                (mark.name, mark) for mark in append.marks if mark.name.startswith(_GROUP_MARK_PREFIX)
            )
        for located in entry.located_parts():
            part = located.part
            _, last = self._missing.get(part.stream, (0, 0))  # no part has version 0
            if is_filler(part):
                self._last_unattributed = located.first_position + part.count - 1
            elif part.first_version <= last <= part.last_version:
                self._last_missing[part.stream] = located.first_position + last - part.first_version
            elif (group := group_owning(part.stream)) and "/parked/" in part.stream:
                # Each record of this stream, a *link*, updates the set of the group's parked events.
                for link in entry.events_of(located):
                    apply_link(
                        self._parked.setdefault(group, {}), link, self._is_link_to_missing_event(link)
                    )

    def _is_link_to_missing_event(self, link: Event) -> bool:
        if (event := parked_event(link)) is None or event.stream not in self._missing:
            return False
        first, last = self._missing[event.stream]
        return first <= event.version <= last

    def lacks_events_for(self, group: str, within: tuple[str, ...], position: int) -> bool:
        """Whether a group that continues after `position` needs a missing event."""
        if any(self._parked.get(group, {}).values()):
            return True
        # The group's marks show which streams its filter may select.
        reader = position_in(self._marks.get, group, within)
        return any(
            reader.may_need(stream) and self._last_missing.get(stream, self._last_unattributed) > position
            for stream in self._missing
        )
