"""Runs `storage.snapshot_removal` on a node, through requests to the partitions' leaders.

In the background, each leader follows the deletion records of its own partitions. A requested scavenge
checks those of all partitions, so that a change of leaders cannot leave one out.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable

from structlog.typing import FilteringBoundLogger

from allsource.cluster.protocol.requests import (
    AppendResult,
    ListStreams,
    ReadStream,
    Request,
    StreamPage,
    StreamsPage,
)
from allsource.cluster.shell.replica import Replica
from allsource.node.requests.background import Background
from allsource.node.requests.internal import SubmitSystem, call, gather_all
from allsource.node.retention.rounds import Rounds
from allsource.storage.model.answers import Removals, StreamInfo
from allsource.storage.model.appends.append import deletion_request
from allsource.storage.model.cleanup.retention_sizes import RetentionLog
from allsource.storage.model.deletion.deletions import Deletion
from allsource.storage.model.events import Event, new_event_id
from allsource.storage.model.partition import deletions_stream
from allsource.storage.snapshot_removal import SnapshotHost, SnapshotRemoval

_PAGE = 200


class Snapshots(Rounds):
    """The removal of outdated snapshots on one node."""

    def __init__(
        self,
        storage: RetentionLog,
        replica: Replica,
        submit: SubmitSystem,
        *,
        background: Background,
        steady_us: Callable[[], int],
        timestamp_us: Callable[[], int],
        log: FilteringBoundLogger,
    ) -> None:
        super().__init__("snapshots", storage, steady_us, log)
        self._replica = replica
        self._submit = submit
        self._background = background
        self._timestamp_us = timestamp_us
        self._removal = SnapshotRemoval()
        self._host = SnapshotHost(self._events, self._streams, self._removals, self._remove)

    async def remove_now(self) -> None:
        """Remove all outdated snapshots of the cluster, and wait for the commits."""
        await self._removal.check_all(self._host)

    async def _round(self) -> bool:
        heads: dict[str, int] = {}
        for partition in range(self._storage.partition_count if self._storage.has_deletions else 0):
            heads |= await self._background.run(self._head_if_led, partition)
        await self._removal.check_new(self._host, heads, self._timestamp_us())
        return True

    def _head_if_led(self, partition: int) -> dict[str, int]:
        records = deletions_stream(partition, self._storage.partition_count)
        is_led = self._replica.hosts(partition) and self._replica.is_leader(partition)
        head = self._storage.head(partition, records) if is_led else None
        return {} if head is None else {records: head.version}

    async def _call[T](self, request: Request, kind: type[T]) -> T:
        await asyncio.sleep(0)  # the service may respond at once
        return await call(self._submit, request, kind)

    async def _events(self, read: ReadStream) -> AsyncIterator[Event]:
        while True:
            page = await self._call(read, StreamPage)
            for event in page.events():
                yield event
            if not page.next_from:
                return
            read = read._replace(from_version=page.next_from)

    async def _streams(self, prefix: str) -> AsyncGenerator[StreamInfo]:
        requests = [ListStreams(each, prefix, limit=_PAGE) for each in range(self._storage.partition_count)]
        # A lookup needs one short page of each partition. Long pages are read one at a time.
        probes = (self._call(request._replace(limit=1), StreamsPage) for request in requests)
        for request, first in zip(requests, await gather_all(probes), strict=True):
            page = first
            while True:
                for info in page.infos():
                    yield info
                if not page.next_after:
                    break
                page = await self._call(request._replace(after=page.next_after), StreamsPage)

    async def _removals(self, stream: str) -> Removals:
        return (await self._call(ReadStream(stream, limit=0), StreamPage)).removals or Removals()

    async def _remove(self, command: Deletion) -> None:
        request = deletion_request(command, new_event_id(), self._storage.partition_count)
        await self._call(request, AppendResult)
