"""Erases corrupt and released replicas, when `cluster.membership.erasure` allows it.

This is the only caller of `Reconciler.erase`. It collects the evidence, and performs the read and the
change of the map that the rule asks for. It stores nothing: after a restart, the evidence is collected
again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress

from structlog.typing import FilteringBoundLogger

from allsource.cluster.consensus.multiraft import MultiRaft
from allsource.cluster.membership import changes
from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.cluster.membership.erasure import Evidence, Verdict, decide
from allsource.cluster.protocol.requests import (
    PartitionPage,
    ReadPartition,
    ReadStream,
    StreamPage,
    read_from,
)
from allsource.node.reconcile.reconciler import Reconciler
from allsource.node.requests.internal import SubmitOwn, asked
from allsource.storage.model.errors import AllsourceError, NotFound, Overloaded
from allsource.storage.model.partition import AUDIT_STREAM, CONTROL_STREAM

PAGE_EVENTS = 1000
OVERLOADED_PAUSE_S = 0.5


class Eraser:
    """Disposes of one node's unused replicas."""

    def __init__(
        self,
        node_id: str,
        reconciler: Reconciler,
        peers: MultiRaft,
        living: Callable[[], Collection[str]],
        ask: SubmitOwn,
        change: Callable[[Callable[[ClusterMap], ClusterMap]], Awaitable[ClusterMap]],
        bytes_per_s: int,
        log: FilteringBoundLogger,
    ) -> None:
        """`change` commits a change of the map. `bytes_per_s` limits the reads."""
        self._node_id = node_id
        self._reconciler = reconciler
        self._peers = peers
        self._living = living
        self._ask = ask
        self._change = change
        self._bytes_per_s = bytes_per_s
        self._log = log
        self.reading: asyncio.Task[None] | None = None
        """The task that reads partitions, one after another."""

    def poll(self) -> None:
        """Erase what may be erased, in one write, and start the reads that are due."""
        verdicts = {partition: self._verdict(partition) for partition in self._reconciler.unused()}
        self._reconciler.erase(
            [partition for partition in verdicts if verdicts[partition] is Verdict.ERASE]
        )
        unread = [partition for partition in verdicts if verdicts[partition] is Verdict.READ]
        if unread and (self.reading is None or self.reading.done()):
            self.reading = asyncio.create_task(self._verify_all(unread), name="verify other replicas")

    def stop(self) -> None:
        """Cancel the reads."""
        if self.reading is not None:
            self.reading.cancel()

    def _verdict(self, partition: int, *, was_read: bool = False) -> Verdict:
        reconciler, me = self._reconciler, self._node_id
        successors = reconciler.unused().get(partition)
        if successors is None:
            return Verdict.KEEP
        up = set(self._living()) - {me}
        return decide(
            Evidence(
                leader=self._peers.leader_of(partition),
                up=up,
                healthy={node for node in up if partition not in self._peers.damaged.get(node, ())},
                wanted=set(reconciler.map.nodes_of(partition)) - {me},
                successors=set(successors) - {me},
                is_named=reconciler.map.copy_at(partition, me) == reconciler.copy_of(partition),
                was_read=was_read,
            )
        )

    async def _verify_all(self, partitions: list[int]) -> None:
        for partition in partitions:
            try:
                await self._verify_and_erase(partition)
            except AllsourceError as error:
                self._log.warning(
                    "keeping an unused replica until the other replicas can be read",
                    partition=partition,
                    reason=error.message,
                )

    async def _verify_and_erase(self, partition: int) -> None:
        copy = self._reconciler.copy_of(partition)
        if copy is None or self._verdict(partition) is not Verdict.READ:
            return
        await self._read_all(partition)

        def verdict() -> Verdict:
            """The read counts only for the replica that was unused when the read began."""
            return self._verdict(partition, was_read=self._reconciler.copy_of(partition) == copy)

        def renew(now: ClusterMap) -> ClusterMap:
            return changes.renew(now, partition, self._node_id, copy) if verdict() is Verdict.RENEW else now

        if verdict() is Verdict.RENEW:
            await self._change(renew)
        if verdict() is Verdict.ERASE:
            self._reconciler.erase([partition])

    async def _read_all(self, partition: int) -> None:
        """Read every event of the partition. The leader verifies each one that it returns."""
        if partition != self._reconciler.map.control:
            await self._read_to_end(ReadPartition(partition, limit=PAGE_EVENTS))
            return
        for stream in (CONTROL_STREAM, AUDIT_STREAM):
            with suppress(NotFound):  # a quorum has confirmed that the stream is empty
                await self._read_to_end(ReadStream(stream, limit=PAGE_EVENTS))

    async def _read_to_end(self, read: ReadPartition | ReadStream) -> None:
        """Read up to the event that was the newest at the first page: writers may never stop."""
        number, last = 1, None
        while last is None or 0 < number <= last:
            page: PartitionPage | StreamPage
            try:
                if isinstance(read, ReadPartition):
                    page = await asked(self._ask, read_from(read, number), PartitionPage)
                    newest = page.last_position
                else:
                    page = await asked(self._ask, read_from(read, number), StreamPage)
                    newest = page.current_version
            except Overloaded:
                await asyncio.sleep(OVERLOADED_PAUSE_S)
                continue
            number, last = page.next_from, newest if last is None else last
            await asyncio.sleep(sum(len(piece.chunk.data) for piece in page.slices) / self._bytes_per_s)
