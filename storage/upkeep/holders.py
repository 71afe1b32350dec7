"""Who holds expired events back, in every kind of store: consumer groups, their parked events, and the
followers of `eventsourcing` applications (rule 148).

A group exists until it is deleted, with or without members. Each claim of a partition records the prefix
that the member follows (`groups.scope_mark`). Without such a record for the current claim, the group
follows all that its filter allows: it was reset, or has not claimed the partition yet.

One append parks an event and moves the group's position past it. So the marks must not be newer than the
parked events: the caller fixes them first, and all other reads are linearizable.
"""

from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial
from itertools import batched
from typing import Protocol

from allsource.storage.concurrency.tasks import gather_all
from allsource.storage.engine import Engine, Paced, events, mark, streams_in
from allsource.storage.groups.group_records import apply_link, parked_event
from allsource.storage.model.answers import StreamInfo
from allsource.storage.model.cleanup.followers import MARKS, TAG_NUMBERS, Follower
from allsource.storage.model.cleanup.retention_plan import GroupPosition
from allsource.storage.model.events import Event
from allsource.storage.model.partition import GROUPS, partition_of_tag
from allsource.storage.model.reads.pages import ReadStream, StreamPage
from allsource.storage.model.requests import ListAllStreams, ListStreams
from allsource.storage.model.stream_names.group_filter import DEFINITIONS_MAX, Followed, followed_in
from allsource.storage.model.stream_names.groups import (
    CREATED,
    DELETED,
    group_exists,
    group_of_stream,
    parked_stream,
)

LINKS_AT_ONCE = 500
_STREAMS_AT_ONCE = 1000

Groups = Mapping[str, tuple[str, ...]]
"""By name, the `GroupPosition.within` of each group."""
Positions = dict[int, list[GroupPosition]]
"""By partition, the groups and followers."""


class Marks(Protocol):
    """The marks of some partitions, as they were when this object was made."""

    @property
    def partitions(self) -> Collection[int]: ...

    @property
    def pause(self) -> Callable[[], Awaitable[None]]:
        """To be awaited after each short step."""

    async def position(self, partition: int, group: str, within: tuple[str, ...]) -> GroupPosition:
        """See `position_in`."""

    async def names(self, prefix: str) -> list[tuple[int, str]]:
        """The partition and the name of each mark with this prefix. It may include newer marks."""

    async def position_of(self, partition: int, tag: str, number: int) -> int:
        """The position of a tag's last event up to this number; 0 if there is none."""


@dataclass(slots=True)
class Holder:
    """A group or a follower, which can follow the streams with the prefixes `within`."""

    name: str
    within: tuple[str, ...]
    _read: Callable[[], Awaitable[dict[int, GroupPosition]]]
    _positions: dict[int, GroupPosition] | None = None

    async def add_to(self, found: Positions) -> None:
        """Add its positions, which it reads once."""
        if self._positions is None:
            self._positions = await self._read()
        for partition, position in self._positions.items():
            found[partition].append(position)


class Holders:
    """The reader of one engine. It reads a group's streams only as far as they have changed, and serves one
    caller at a time. Each call raises the errors of the engine."""

    def __init__(
        self, engine: Engine, unfiltered: Callable[[str], tuple[str, ...]] = lambda _: ("",)
    ) -> None:
        """`unfiltered` returns the prefixes that a group can follow while it has no filter."""
        self._engine, self._unfiltered = engine, unfiltered
        self._followed: dict[str, tuple[StreamInfo, Followed | None]] = {}
        self._parked: dict[str, _Parked] = {}

    async def groups(self) -> Groups:
        """The groups that exist, in the order of their names."""
        return await self._groups_with(await streams_of_groups(self._engine))

    async def positions(self, marks: Marks) -> Positions:
        """Who holds events back in each partition of the marks."""
        found: Positions = {partition: [] for partition in marks.partitions}
        for holder in await self.listed(marks):
            await holder.add_to(found)
        return found

    async def listed(self, marks: Marks) -> list[Holder]:
        """The groups and followers, for a caller that needs the positions of only some."""
        infos, count = await streams_of_groups(self._engine), self._engine.partition_count

        async def of_group(group: str, within: tuple[str, ...]) -> dict[int, GroupPosition]:
            found = {}
            for partition in marks.partitions:
                found[partition] = await marks.position(partition, group, within)
                if links := infos.get(parked_stream(group, partition, count)):
                    parked = self._parked.setdefault(links.stream, _Parked())
                    await parked.follow(Paced(self._engine, marks.pause), links)
                    found[partition] = found[partition]._replace(parked=parked.versions)
            return found

        async def of_follower(follower: Follower, home: int, own: int) -> dict[int, GroupPosition]:
            number = (await mark(self._engine, own, follower.mark)).position % TAG_NUMBERS
            return {home: follower.at(await marks.position_of(home, follower.source, number))}

        groups = (await self._groups_with(infos)).items()
        return [Holder(group, within, partial(of_group, group, within)) for group, within in groups] + [
            Holder(follower.mark, (follower.prefix,), partial(of_follower, follower, home, own))
            for follower, home, own in self._followers(await marks.names(MARKS))
            if home in marks.partitions
        ]

    def _followers(self, names: list[tuple[int, str]]) -> list[tuple[Follower, int, int]]:
        """Each follower with the partition of its source, and its own."""
        found, count = set(), self._engine.partition_count
        for partition, name in names:
            if follower := Follower.of(name):
                home, own = partition_of_tag(follower.source, count), partition_of_tag(follower.tag, count)
                if partition in (home, own):
                    found.add((follower, home, own))
        return sorted(found)

    async def _groups_with(self, infos: Mapping[str, StreamInfo]) -> Groups:
        groups = {}
        for stream in sorted(filter(group_of_stream, infos)):
            seen, followed = self._followed.get(stream, (None, None))
            if seen != infos[stream]:
                _, followed = self._followed[stream] = infos[stream], await _followed(self._engine, stream)
            if followed is not None:
                name = group_of_stream(stream)
                groups[name] = followed.or_else(() if followed.is_defined else self._unfiltered(name))
        return groups


async def streams_of_groups(engine: Engine, only: Collection[int] | None = None) -> dict[str, StreamInfo]:
    """The streams of all groups, including deleted groups, in all partitions or `only` in some."""

    async def listed(read: ListStreams) -> list[StreamInfo]:
        return [info async for info in streams_in(engine, read)]

    partitions = range(engine.partition_count) if only is None else only
    reads = [ListStreams(partition, GROUPS, limit=_STREAMS_AT_ONCE) for partition in partitions]
    if engine.reads_all_partitions:
        reads = [ListAllStreams(0, GROUPS, limit=_STREAMS_AT_ONCE)]
    found = await gather_all(map(listed, reads))
    return {
        info.stream: info for infos in found for info in infos if only is None or info.partition in only
    }


async def _followed(engine: Engine, stream: str) -> Followed | None:
    """What a group's own stream lets it follow; None if the group does not exist."""
    page: StreamPage = await engine.submit(ReadStream(stream, 0, 1, forward=False))
    records = page.events()
    if not any(group_exists(record.type) for record in records):
        return None
    older = ReadStream(stream, 0, DEFINITIONS_MAX, forward=False, types=(CREATED, DELETED))
    for _ in range(DEFINITIONS_MAX):  # a consumer can append any number of other records
        if not page.next_from or len(records) > DEFINITIONS_MAX or followed_in(records).is_defined:
            break
        page = await engine.submit(older._replace(from_version=page.next_from))
        records += [record for record in page.events() if record.type in older.types]
    return followed_in(records)


class _Parked:
    """One group's parked events in one partition."""

    def __init__(self) -> None:
        self.versions: dict[str, list[int]] = {}
        """As in `GroupPosition.parked`. A plan may still use it, so it is replaced and never changed."""
        self._seen: StreamInfo | None = None
        """The stream of links, as `versions` describes it."""
        self._events: dict[int, tuple[str, int]] = {}
        """The stream and version at each parked position, after the link `_last`."""
        self._last: Event | None = None

    async def follow(self, engine: Paced, links: StreamInfo) -> None:
        """Apply the new links. It may be cancelled at any step."""
        if links == self._seen:
            return
        if self._last is None or not await _is_stored(engine, self._last):  # a restore can replace links
            self._events, self._last = {}, None
        first = self._last.version + 1 if self._last else await _first_that_counts(engine, links)
        async for link in events(engine, ReadStream(links.stream, first, LINKS_AT_ONCE)):
            event = parked_event(link)
            apply_link(self._events, link, (event.stream, event.version) if event else ("", 0))
            self._last = link._replace(data=b"")
        versions: dict[str, list[int]] = {}
        for positions in batched(sorted(self._events), LINKS_AT_ONCE, strict=False):
            for stream, version in map(self._events.__getitem__, positions):
                versions.setdefault(stream, []).append(version)
            await engine.pause()
        self.versions, self._seen = versions, links


async def _is_stored(engine: Engine, link: Event) -> bool:
    page: StreamPage = await engine.submit(ReadStream(link.stream, link.version, 1))
    return any((each.id, each.position) == (link.id, link.position) for each in page.events())


async def _first_that_counts(engine: Engine, links: StreamInfo) -> int:
    """Only the links from the last `DELETED` on count. A short stream is not worth the search."""
    if links.current_version <= LINKS_AT_ONCE:
        return 1
    search = ReadStream(links.stream, limit=1, forward=False, types=(DELETED,))
    async with aclosing(events(engine, search)) as deletions:
        async for deletion in deletions:
            return deletion.version
    return 1
