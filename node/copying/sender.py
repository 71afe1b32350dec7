"""Answers the peers' requests for the rows of a partition.

Each request names its checkpoint and its cursor, so a receiver can repeat it, also after a restart.
Taking a checkpoint links every table, and keeping one pins them. Copies therefore share a checkpoint for
`SHARED_S`, and it is removed soon after its last read.
"""

import asyncio
import shutil
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from uuid import uuid4

from structlog.typing import FilteringBoundLogger

from allsource.cluster.consensus.group import Group
from allsource.cluster.consensus.multiraft import MultiRaft
from allsource.cluster.membership.space import Space
from allsource.cluster.protocol.requests import OfferRows, ReadRows, RowsOffer, RowsPage
from allsource.node.copying import jobs
from allsource.storage.concurrency.processes import Workers
from allsource.storage.files.directory import UNFINISHED
from allsource.storage.files.durable import DIRECTORY_MODE
from allsource.storage.model.errors import (
    AllsourceError,
    Corrupt,
    NotFound,
    Overloaded,
    Rejected,
    Unavailable,
)
from allsource.storage.rocksdb.copying.incoming import discard
from allsource.storage.rocksdb.copying.snapshot import take_snapshot
from allsource.storage.rocksdb.copying.stream import Offer
from allsource.storage.rocksdb.pressure import free_bytes
from allsource.storage.rocksdb.repair import is_in_table
from allsource.storage.rocksdb.storage import RocksStorage

SHARED_S = 3600.0
IDLE_S = 60.0
"""How long a checkpoint waits for another copy, if its machine is roomy. On any other, the files that it
pins could make the machine tight, which would then give replicas away."""
INTERRUPTED_S, INTERRUPTED_RETIRED_S = 600.0, 10.0
"""How long it waits for the receiver of an unfinished copy, and how long if an erasure waits for it."""
PAGE_BYTES = 640 << 10
"""With its last batch, a page stays below `node.tuning.LARGE_BYTES`, so its buffers reuse memory."""
REQUESTS_MAX = 256
_PAGES_PER_S_MIN = 8
_RETRY_S = 10.0


@dataclass(eq=False)
class _Checkpoint:
    folder: Path
    workers: Workers
    replicas: dict[int, tuple[int, int]]
    """By partition, the replica's number and its commit index."""
    taken_at: float
    read_at: float = 0.0
    id: str = ""
    """Empty before the first offer."""
    requests: int = 0
    """The requests that are using it."""
    unfinished: set[tuple[str, int]] = field(default_factory=set)
    """The receiver and the partition of each copy that has not had its last page."""
    is_retired: bool = False
    """It may hold erased data or a dropped replica, so no further copy begins from it."""
    is_closed: bool = False
    """It accepts no request, and is being removed."""

    @property
    def path(self) -> Path:
        return self.folder / "checkpoint"

    def suits(self, group: Group, now: float) -> bool:
        """Whether a new copy of this replica may begin from it."""
        number, commit = self.replicas.get(group.partition, (-1, 0))
        is_recent = now - self.taken_at < SHARED_S and 2 * commit >= group.commit
        return is_recent and number == group.replica_generation and not (self.is_retired or self.is_closed)

    def holds_released(self, groups: Mapping[int, Group]) -> bool:
        """Whether it links the files of a replica that is no longer hosted, and so keeps their space."""
        hosted = {(partition, group.replica_generation) for partition, group in groups.items()}
        return any((partition, number) not in hosted for partition, (number, _) in self.replicas.items())

    def is_expired(self, now: float, idle_s: float) -> bool:
        if self.is_retired:
            wait_s = INTERRUPTED_RETIRED_S if self.unfinished else 0.0
        else:
            wait_s = INTERRUPTED_S if self.unfinished else idle_s
        return not self.requests and now - self.read_at >= wait_s


class Sender:
    """The sending side of all copies of one node."""

    def __init__(
        self,
        storage: RocksStorage,
        core: MultiRaft,
        cores: asyncio.Semaphore,
        *,
        bytes_per_s: Callable[[], int],
        disk_free_bytes_min: int,
        space: Callable[[], Space | None],
        on_corruption: Callable[[], None],
        log: FilteringBoundLogger,
    ) -> None:
        """A worker holds one of the `cores` while it handles a page. `space` is that of this machine."""
        self.folder = storage.path.absolute() / f".outgoing-{storage.identity.incarnation}{UNFINISHED}"
        """Holds the checkpoints. A node removes a folder of such a name when it starts."""
        self.checkpointing = asyncio.Lock()
        """An operator's checkpoint waits for this lock, because the store rejects concurrent ones."""
        self._storage = storage
        self._core, self._groups = core, core.groups
        self._on_corruption = on_corruption
        self._faults: dict[str, Corrupt] = {}
        """By message, the corrupt blocks that the store has yet to learn of."""
        self._cores = cores
        self._bytes_per_s = bytes_per_s
        self._disk_free_bytes_min = disk_free_bytes_min
        self._space = space
        self._log = log
        self._loop = asyncio.get_running_loop()
        self._checkpoints: list[_Checkpoint] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._next_page_at = 0.0
        self._is_stopped = False

    def submit(
        self,
        peer: str,
        request: OfferRows | ReadRows,
        reply: Callable[[RowsOffer | RowsPage | AllsourceError], None],
    ) -> None:
        """Serve a peer's request."""

        async def respond() -> None:
            try:
                if isinstance(request, ReadRows):
                    reply(await self._read(peer, *request))
                else:
                    reply(await self._offer(peer, *request))
            except NotFound as error:
                reply(error)
            except Exception as error:  # the receiver has other ways
                self._log.warning("cannot send a partition", partition=request.partition, reason=str(error))
                reply(Rejected(str(error)))
                if isinstance(error, Corrupt) and is_in_table(error):  # the store has the same file
                    self._faults[error.message] = error
                    with suppress(Unavailable):
                        self._on_corruption()

        if self._is_stopped or len(self._tasks) >= REQUESTS_MAX:
            reply(Overloaded("this node cannot send more rows now; try again later"))
        else:
            self._spawn(respond())

    def retire(self) -> None:
        """Call this after a purge: the existing checkpoints may hold what it has removed."""
        for checkpoint in self._checkpoints:
            checkpoint.is_retired = True

    @property
    def has_retired(self) -> bool:
        """Whether such a checkpoint is still on the disk."""
        return any(checkpoint.is_retired for checkpoint in self._checkpoints)

    def poll(self) -> None:
        """Remove the checkpoints that are unused, or all if space is short. Call this regularly.

        Also start the repair of corrupt blocks, once no replica moves. It stops the damaged replicas, which
        a quorum may need until then."""
        while self._faults and self._core.is_settled():
            self._storage.note_damage(self._faults.popitem()[1])
        for checkpoint in self._checkpoints:
            checkpoint.is_retired |= checkpoint.holds_released(self._groups)
            if checkpoint.is_expired(self._loop.time(), self._idle_s()) or self._lacks_space():
                self._close(checkpoint)

    def stop(self) -> None:
        """End the workers, and remove the checkpoints."""
        self._is_stopped = True
        for task in self._tasks:
            task.cancel()
        for checkpoint in self._checkpoints:
            checkpoint.workers.stop()
        shutil.rmtree(self.folder, ignore_errors=True)

    # -- requests

    async def _offer(self, peer: str, partition: int, earlier: str) -> RowsOffer:
        checkpoint = self._find(earlier) or await self._checkpoint_for(partition)
        with self._using(checkpoint):
            async with self._cores, checkpoint.workers.borrow() as worker:
                offer = await worker.call(jobs.read_offer, checkpoint.path, partition)
        checkpoint.id = Offer.decode(offer).checkpoint
        checkpoint.unfinished.add((peer, partition))
        return RowsOffer(offer)

    async def _read(self, peer: str, partition: int, checkpoint_id: str, cursor: bytes) -> RowsPage:
        checkpoint = self._find(checkpoint_id)
        if checkpoint is None or partition not in checkpoint.replicas:
            raise NotFound("the sender no longer has the checkpoint of this copy")
        size = min(PAGE_BYTES, self._bytes_per_s() // _PAGES_PER_S_MIN)
        with self._using(checkpoint):
            async with self._cores, checkpoint.workers.borrow() as worker:
                batches, after = await worker.call(jobs.read_page, checkpoint.path, partition, cursor, size)
            await self._throttle(sum(map(len, batches)))
        (checkpoint.unfinished.add if after else checkpoint.unfinished.discard)((peer, partition))
        return RowsPage(tuple(batches), after)

    async def _throttle(self, size: int) -> None:
        """Raft has its own budget at the same rate, because a quorum may be waiting for its entries."""
        now = self._loop.time()
        turn = max(now, self._next_page_at)
        self._next_page_at = turn + size / self._bytes_per_s()
        await asyncio.sleep(turn - now)

    # -- checkpoints

    def _find(self, checkpoint_id: str) -> _Checkpoint | None:
        return {c.id: c for c in self._checkpoints if c.id and not c.is_closed}.get(checkpoint_id)

    @contextmanager
    def _using(self, checkpoint: _Checkpoint) -> Iterator[None]:
        checkpoint.requests += 1
        try:
            yield
        finally:
            checkpoint.requests -= 1
            checkpoint.read_at = self._loop.time()

    async def _checkpoint_for(self, partition: int) -> _Checkpoint:
        async with self.checkpointing:
            if (group := self._groups.get(partition)) is None:
                raise Rejected(f"the sender has no intact replica of partition {partition}")
            if self._lacks_space():
                raise Rejected("the sender's disk is too full to keep a checkpoint")
            now, folder = self._loop.time(), self.folder / uuid4().hex
            if self._checkpoints and self._checkpoints[-1].suits(group, now):
                return self._checkpoints[-1]
            replicas = {p: (each.replica_generation, each.commit) for p, each in self._groups.items()}
            self._checkpoints.append(checkpoint := _Checkpoint(folder, Workers(folder), replicas, now))
            try:
                with self._using(checkpoint):
                    await self._take(checkpoint)
            except Exception:
                self._close(checkpoint)
                raise
            self._log.info("took a checkpoint to send partitions")
            return checkpoint

    async def _take(self, checkpoint: _Checkpoint) -> None:
        data_dir, incarnation = self.folder.parent, self._storage.identity.incarnation
        sequence = await asyncio.to_thread(self._prepare, checkpoint)
        async with checkpoint.workers.borrow() as worker:
            await worker.call(take_snapshot, data_dir, incarnation, sequence, checkpoint.path)
        await asyncio.to_thread(self._storage.sync_meta)  # send nothing that a power cut could undo here

    def _prepare(self, checkpoint: _Checkpoint) -> int:
        for folder in (self.folder, checkpoint.folder):
            folder.mkdir(DIRECTORY_MODE, exist_ok=True)
        return self._storage.prepare_snapshot()

    def _idle_s(self) -> float:
        space = self._space()
        return IDLE_S if space is None or space.is_roomy else 0.0

    def _lacks_space(self) -> bool:
        try:
            return free_bytes(self._storage.path) < self._disk_free_bytes_min
        except OSError:
            return True

    def _close(self, checkpoint: _Checkpoint) -> None:
        if not checkpoint.is_closed:
            checkpoint.is_closed = True
            self._spawn(self._remove(checkpoint))

    async def _remove(self, checkpoint: _Checkpoint) -> None:
        while checkpoint.requests:  # noqa: ASYNC110
            await asyncio.sleep(1 / _PAGES_PER_S_MIN)
        await checkpoint.workers.end_idle()
        while checkpoint in self._checkpoints:
            try:
                await asyncio.to_thread(discard, checkpoint.folder)
                self._checkpoints.remove(checkpoint)
            except AllsourceError as error:
                self._log.warning("cannot remove the checkpoint of a copy", reason=error.message)
                await asyncio.sleep(_RETRY_S)

    def _spawn(self, work: Coroutine[None, None, None]) -> None:
        task = self._loop.create_task(work, name="sending rows")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
