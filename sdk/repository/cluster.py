"""`ClusterRepository`: an `EventStreamRepository` over the nodes of a cluster."""

from __future__ import annotations

import asyncio
import os
import ssl
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from types import TracebackType
from typing import Self

from allsource.client.tls import tls_context
from allsource.repository.address import read_cluster_address
from allsource.repository.link import Link
from allsource.storage.embedded.queries import NO_LIMIT, StreamsRead
from allsource.storage.embedded.stream_repository import EventStreamRepository
from allsource.storage.model.answers import AppendResult, PartitionStats, ScavengeResult, StreamInfo
from allsource.storage.model.append import (
    AppendRequest,
    check_expected_tag,
    check_marks,
    partition_of_append,
)
from allsource.storage.model.chunks import CheckedEvents, PackedEvent
from allsource.storage.model.errors import CheckpointsUnsupported, InvalidRequest, StorageFault
from allsource.storage.model.events import Event
from allsource.storage.model.expected import ANY
from allsource.storage.model.log import MarkAt
from allsource.storage.model.pages import PageRead
from allsource.storage.model.partition import EntityId
from allsource.storage.subscriptions.subscription import Feed


class ClusterRepository(EventStreamRepository):
    """A cluster as a repository, for one event loop. Use it with `async with`, which can be repeated.

    An append returns when a quorum of the partition's replicas has it on disk, and a read sees every append
    that was acknowledged before. An append without a response is retried with the same ids until
    `timeout_s`. It then raises `OutcomeUnknown`, or `Unavailable` if it certainly had no effect.

    The nodes' limits and clocks apply. A read can name at most 256 `types`.
    """

    def __init__(
        self,
        addresses: str | Iterable[str],
        *,
        secret: str,
        cluster_id: str = "",
        name: str = "",
        timeout_s: float = 5.0,
        tls: ssl.SSLContext | None = None,
        founding_id: str = "",
    ) -> None:
        """Arguments as for `Client`; raises `InvalidRequest`. Opening raises `ConnectionRefused` or
        `Unavailable`."""
        super().__init__()
        self._addresses = (addresses,) if isinstance(addresses, str) else tuple(addresses)
        self._founding_id = founding_id
        """Once known, it also holds for the next `async with`."""

        def connect() -> Link:
            return Link(
                self._addresses,
                secret=secret,
                cluster_id=cluster_id,
                name=name,
                timeout_s=timeout_s,
                tls=tls,
                founding_id=self._founding_id,
            )

        self._connect: Callable[[], Link] = connect
        self._is_entered = False
        self._opened: Link | None = None
        connect()  # validates the arguments now, without connecting

    def __repr__(self) -> str:
        return f"<ClusterRepository {','.join(self._addresses)}>"

    async def __aenter__(self) -> Self:
        if self._is_entered:  # the inner `async with` would close it for the outer one
            raise StorageFault(
                "this repository is open already: use it within the `async with` that it has"
            )
        self._is_entered = True
        link = self._connect()
        try:
            await link.open()
        except BaseException:
            self._is_entered = False
            raise
        self._opened = link
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        link, self._opened = self._opened, None
        self._is_entered = False
        if link is not None:
            self._founding_id = link.founding_id
            await link.close()

    @property
    def partition_count(self) -> int:
        return self._link.partition_count

    @property
    def _link(self) -> Link:
        if self._opened is None:
            raise StorageFault("this repository is not open; use it in `async with`")
        return self._opened

    # -- appending

    async def _append_checked(
        self, request: AppendRequest, events: Sequence[Sequence[PackedEvent]]
    ) -> AppendResult:
        partition = partition_of_append(request, self.partition_count)
        # The leader validates everything, but numbers that a message cannot hold never reach it.
        check_marks(request.marks)
        if request.expected_tag != ANY:
            check_expected_tag(request)
        return await self._append(partition, request, ())

    async def _append(
        self, partition: int, request: AppendRequest, checked: Sequence[CheckedEvents]
    ) -> AppendResult:
        return await self._link.send(request, partition)

    async def scavenge(self) -> ScavengeResult:
        """Raises `InvalidRequest`, which says what to do instead."""
        raise InvalidRequest(
            "a repository cannot scavenge a cluster: the nodes do it in the background, and an operator"
            " completes it with `allsource scavenge --wait`"
        )

    # -- reading

    async def _read(self, read: PageRead, *, records: bool = False) -> list[Event]:
        return await self._link.collect(read) if read.limit else []

    async def _mark(self, partition: int, name: str) -> MarkAt | None:
        found = await self._link.read_mark(partition, name)
        return MarkAt(found.position, found.generation, found.index, 0) if found.index else None

    def _feed(self, prefix: str) -> Feed:
        """Any replica can serve a subscription, so it survives a node failure."""
        return self._link.feed(prefix)

    # -- copies

    async def checkpoint(self, path: Path | str) -> None:
        """Raises `CheckpointsUnsupported`, which says what to do instead."""
        raise CheckpointsUnsupported(
            "a repository cannot checkpoint a cluster: the nodes make checkpoints "
            "(`allsource checkpoint NAME`), and `allsource restore` creates a new cluster from them"
        )

    # -- facts

    async def _stream_info(self, stream: EntityId) -> StreamInfo:
        return await self._link.stream_info(stream)

    async def _streams(self, wanted: StreamsRead) -> list[StreamInfo]:
        return await self._link.list_streams(
            partition=wanted.partition,
            prefix=wanted.prefix,
            after=wanted.after,
            limit=None if wanted.most == NO_LIMIT else wanted.most,
        )

    async def count_streams(self) -> int:
        stats = await asyncio.gather(*map(self.partition_stats, range(self.partition_count)))
        return sum(one.stream_count for one in stats)

    async def _partition_stats(self, partition: int) -> PartitionStats:
        return await self._link.partition_stats(partition)


def open_cluster(address: str) -> ClusterRepository:
    """The repository at an address that begins with `allsource:` (`storage.repository` calls it)."""
    found = read_cluster_address(address, os.environ)
    return ClusterRepository(
        found.hosts,
        secret=found.secret,
        cluster_id=found.cluster_id,
        founding_id=found.founding_id,
        name=found.name,
        timeout_s=found.timeout_s,
        tls=tls_context(found.ca, found.cert, found.key) if found.ca else None,
    )
