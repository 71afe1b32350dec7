"""Finds what the consumer groups still need: the events after their positions, and their parked events.

A group exists until it is deleted, with or without members. Each claim of a partition records the prefix
that the member follows (`groups.scope_mark`). Without such a record for the current claim, the group counts
as following every stream: it was reset, has not claimed the partition yet, or runs release 0.2.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence

from allsource.cluster.protocol.requests import ListStreams, ReadStream, StreamPage, StreamsPage
from allsource.node.requests.internal import SubmitOwn, asked, together
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.entry import Entry, PlacedPart
from allsource.storage.model.groups import (
    DELETED,
    group_exists,
    group_of_stream,
    is_in_scope,
    mark_of_group,
    parked_stream,
    scope_mark,
)
from allsource.storage.model.partition import GROUPS
from allsource.storage.model.retention_plan import GroupPosition
from allsource.storage.model.retention_sizes import Log
from allsource.storage.subscriptions.group_records import apply_link, parked_event

_STEP = 1024
"""How many parked events are indexed in one step."""


async def existing_groups(submit: SubmitOwn, partitions: int) -> list[str]:
    """The names of all groups, by linearizable reads. Raises `Unavailable` if a partition is."""

    async def in_partition(partition: int) -> list[str]:
        names, request = [], ListStreams(partition, GROUPS, limit=500)
        while True:
            page = await asked(submit, request, StreamsPage)
            for info in page.streams:
                if name := group_of_stream(info.stream):
                    newest = await asked(submit, ReadStream(info.stream, 0, 1, forward=False), StreamPage)
                    if any(group_exists(event.type) for event in newest.events()):
                        names.append(name)
            if not page.next_after:
                return names
            request = request._replace(after=page.next_after)

    return sorted(name for names in await together(map(in_partition, range(partitions))) for name in names)


class GroupProgress:
    """Reads the groups' progress from a node's log. It reads each link to a parked event only once."""

    def __init__(self, store: Log) -> None:
        self._store = store
        self._parked: dict[int, dict[str, _Parked]] = {}

    def read(
        self, partition: int, bound: int, groups: Sequence[str]
    ) -> Generator[None, None, list[GroupPosition]]:
        """The groups as of the committed log index `bound`. Yields after each short step."""
        known = self._parked.get(partition, {})
        self._parked[partition] = parked = {
            name: known.get(name) or _Parked(self._store, partition, name) for name in groups
        }
        positions = []
        for name in groups:
            yield from parked[name].follow(bound)
            positions.append(self._position(partition, name, bound)._replace(parked=parked[name].versions))
        return positions

    def may_need_more(
        self, partition: int, stream: str, planned: Sequence[GroupPosition], groups: Sequence[str]
    ) -> bool:
        """Whether a group that follows the stream was created, reset or claimed anew since `read` returned
        `planned`. Uncommitted entries count, because they precede any truncation that is submitted now."""
        generations = {one.group: one.generation for one in planned}
        return any(
            now.generation != generations.get(now.group) and is_in_scope(stream, now.scope)
            for now in (self._position(partition, name, NUMBER_MAX) for name in groups)
        )

    def _position(self, partition: int, group: str, bound: int) -> GroupPosition:
        mark = self._store.mark(partition, mark_of_group(group), index_max=bound)
        if mark is None:
            return GroupPosition(group, 0)
        scope = self._store.mark(partition, scope_mark(group), index_max=bound)
        follows = scope.position if scope is not None and scope.generation == mark.generation else 0
        return GroupPosition(group, mark.position, follows, mark.generation)


class _Parked:
    """One group's parked events in one partition."""

    def __init__(self, store: Log, partition: int, group: str) -> None:
        self.versions: dict[str, list[int]] = {}
        """As in `GroupPosition.parked`."""
        self._store = store
        self._partition = partition
        self._links = parked_stream(group, partition, store.partition_count)
        self._events: dict[int, tuple[str, int]] = {}
        """The stream and version at each parked position."""
        self._read = self._indexed = 0
        """The last link that `_events` accounts for, and the last one that `versions` does."""

    def follow(self, bound: int) -> Iterator[None]:
        """Apply the new links up to the committed log index `bound`. It may be abandoned at any step."""
        head = self._store.head(self._partition, self._links)
        version = head.version if head is not None and not self._read else 0
        while version and (found := self._part(version)):  # only the links from the last `DELETED` count
            entry, placed = found
            version = placed.part.first_version - 1
            if entry.index <= bound and DELETED in placed.part.types:
                self._read = version
                break
            yield
        while head and self._read < head.version and (found := self._part(self._read + 1)):
            entry, placed = found
            if entry.index > bound:
                break
            for link in entry.events_of(placed):
                event = parked_event(link)
                apply_link(self._events, link, (event.stream, event.version) if event else ("", 0))
            self._read = placed.part.last_version
            yield
        if self._indexed != self._read:
            versions: dict[str, list[int]] = {}
            for count, position in enumerate(sorted(self._events), 1):
                stream, version = self._events[position]
                versions.setdefault(stream, []).append(version)
                if not count % _STEP:
                    yield
            self.versions, self._indexed = versions, self._read

    def _part(self, version: int) -> tuple[Entry, PlacedPart] | None:
        for piece in self._store.slices(self._partition, self._links, version, forward=True, slices_max=1):
            (entry,) = self._store.entries_at(self._partition, [piece.index])
            return entry, entry.placed()[piece.part]
        return None
