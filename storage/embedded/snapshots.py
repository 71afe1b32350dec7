"""What the removal of snapshots (`storage.snapshot_removal`) reads from a repository."""

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable

from allsource.storage.model.answers import Removals, StreamInfo, removals_of
from allsource.storage.model.deletion.deletions import Deletion
from allsource.storage.model.events import Event
from allsource.storage.model.partition import EntityId
from allsource.storage.model.queries import StreamsRead
from allsource.storage.model.reads.pages import ReadStream
from allsource.storage.model.stream_names.snapshots import USUAL
from allsource.storage.snapshot_removal import SnapshotHost

_PAGE = 100


def snapshot_host(
    *,
    partitions: int,
    read_page: Callable[[ReadStream], Awaitable[list[Event]]],
    list_page: Callable[[StreamsRead], Awaitable[list[StreamInfo]]],
    stream_info: Callable[[EntityId], Awaitable[StreamInfo]],
    remove: Callable[[Deletion], Awaitable[object]],
    pause: Callable[[], Awaitable[None]],
) -> SnapshotHost:
    """A host over a repository's reads of one page. It calls `pause` after each."""

    async def events(read: ReadStream) -> AsyncIterator[Event]:
        while page := await read_page(read):
            await pause()
            for event in page:
                yield event
            read = read._replace(from_version=page[-1].version + (1 if read.forward else -1))
            if len(page) < read.limit or not read.from_version:
                return

    async def streams(prefix: str) -> AsyncGenerator[StreamInfo]:
        # A page of all partitions would read a page of each, so a long listing takes them in turn.
        for partition in range(partitions) if prefix in ("", USUAL) else [None]:
            wanted = StreamsRead(partition, prefix, "", _PAGE)
            while page := await list_page(wanted):
                await pause()
                for info in page:
                    yield info
                if len(page) < wanted.limit:
                    break
                wanted = wanted._replace(after=page[-1].stream)

    async def removals(stream: str) -> Removals:
        return removals_of(await stream_info(EntityId(stream)))

    return SnapshotHost(events, streams, removals, remove)
