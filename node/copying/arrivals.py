"""The new replicas that this node does not host yet, because they may arrive as tables (rule 53).

    WAITING -> DOWNLOADING -> DOWNLOADED -> INSTALLING -> ENDING

A download that fails or is interrupted returns to WAITING, and an interrupted installation to DOWNLOADED.
Both keep their files, and go straight to ENDING if the copy is given up.

A replica leaves in one way, `_end`, which hosts it: with the verified tables if they were installed, and
otherwise empty, for Raft to fill. That includes a replica that the map no longer names, which rule 18 then
drops like any other. So nothing here deletes a replica that was ever hosted.
"""

import asyncio
from collections.abc import Callable, Collection, Coroutine, Mapping
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from pathlib import Path

from structlog.typing import FilteringBoundLogger

from allsource.cluster.consensus.multiraft import MultiRaft
from allsource.cluster.consensus.validation import INDEX_MAX, TIMESTAMP_US_MAX, check_term
from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.cluster.membership.copy_plan import (
    ATTEMPTS_MAX,
    Capacity,
    CopyPlan,
    Holder,
    NewReplica,
    holders_of,
    plan_copies,
    quorum_needs_receiver,
)
from allsource.cluster.membership.inventory import Inventory
from allsource.cluster.membership.space import SMALL_BYTES
from allsource.cluster.shell.replica import Replica
from allsource.node.copying.download import Downloader
from allsource.storage.model.errors import AllsourceError, Corrupt, DiskFull, NotFound, StorageFault
from allsource.storage.model.log import PartitionState
from allsource.storage.rocksdb.copying import incoming
from allsource.storage.rocksdb.copying.receiving import Progress, received, saved_progress
from allsource.storage.rocksdb.copying.stream import Offer
from allsource.storage.rocksdb.storage import RocksStorage

INSTALLATION_WAIT_S = 3600.0
"""How long one step of an installation may wait, for example for a compaction."""
_REPORTED_WAIT_S = 30.0
_RETRY_S, _SPACE_RETRY_S = 5.0, 1.0
_BUSY_PLAN_US = 1_000_000
"""The time between two plans while no core is spare, unless a download ends."""


class _Stage(Enum):
    WAITING = auto()
    """For a sender and a worker."""
    DOWNLOADING = auto()
    """A worker writes its tables."""
    STOPPING = auto()
    """Its download was interrupted, and the worker may still hold the folder."""
    DOWNLOADED = auto()
    """Its tables are complete and verified."""
    INSTALLING = auto()
    """Its tables move to the store, or wait for those of another partition."""
    ENDING = auto()
    """Its folder is removed, and then it is hosted."""


_Work = Coroutine[None, None, None]


@dataclass(slots=True)
class _Arrival(NewReplica):
    checkpoint: str = ""
    """The id of the `sender`'s checkpoint."""
    copied: int = 0
    """The progress, in entries plus events."""
    stage: _Stage = _Stage.WAITING
    task: asyncio.Task[None] | None = None
    """The work of the stage. None while WAITING or DOWNLOADED."""

    def record(self, offer: Offer, share: float) -> None:
        self.checkpoint, self.copied = offer.checkpoint, int(share * (offer.commit + offer.events))

    def postpone(self, now_us: int) -> None:
        """A pause does not count as a wait for a leader."""
        self.led_at_us = now_us

    def begin_download(self, sender: str, work: _Work) -> None:
        self.sender = sender
        self._enter(_Stage.DOWNLOADING, work)

    def fail_download(self, error: Exception, now_us: int) -> None:
        self.failures += ATTEMPTS_MAX if isinstance(error, DiskFull) else 1
        if not isinstance(error, OSError | NotFound):
            self.unfit.add(self.sender)
        self.led_at_us = now_us
        self._enter(_Stage.WAITING)

    def finish_download(self) -> None:
        self._enter(_Stage.DOWNLOADED)

    def begin_installation(self, work: _Work) -> None:
        self._enter(_Stage.INSTALLING, work)

    def begin_end(self, work: _Work) -> None:
        self._enter(_Stage.ENDING, work)

    def interrupt(self) -> None:
        """Stop a download or an installation. That is no failure, and either can continue."""
        assert self.task is not None
        self.task.cancel()
        if self.stage is _Stage.INSTALLING:
            self._enter(_Stage.DOWNLOADED)
        else:
            self.stage = _Stage.STOPPING
            self.task.add_done_callback(lambda _: self._enter(_Stage.WAITING))

    def _enter(self, stage: _Stage, work: _Work | None = None) -> None:
        self.stage = stage
        self.task = asyncio.create_task(work, name=f"{stage.name.lower()} a copy") if work else None


class Arrivals:
    """The receiving side of all copies of one node."""

    def __init__(
        self,
        storage: RocksStorage,
        replica: Replica,
        kept: Mapping[int, int],
        downloader: Downloader,
        *,
        host: Callable[[PartitionState, int], None],
        newest_map: Callable[[], ClusterMap],
        inventory: Callable[[], Inventory],
        capacity: Capacity,
        bytes_min: int,
        log: FilteringBoundLogger,
    ) -> None:
        """`kept` has the number of each replica on the disk."""
        self._storage = storage
        self._core = replica.core
        self._now_us = replica.now
        self._kept = kept
        self._downloader = downloader
        self._host = host
        self._map = newest_map
        self._inventory = inventory
        self._capacity = capacity
        self._bytes_min = bytes_min
        self._log = log
        self._arrivals: dict[int, _Arrival] = {}
        self._installing = asyncio.Lock()
        self._planned_at_us = 0
        self._announce()  # the first heartbeat must say that this node can send tables

    def start(self) -> None:
        """Continue the copies that the last process has left."""
        for partition in self._kept:
            if incoming.is_incomplete(self._storage, partition):
                self._recover(partition)
        begun = [new for new in self._in(_Stage.WAITING) if new.sender and not self._map().paused]
        for new in begun[: self._capacity.workers]:
            new.begin_download(new.sender, self._download(new))
        self._announce()

    def _recover(self, partition: int) -> None:
        new = self._arrivals[partition] = _Arrival(partition, self._now_us())
        stored = self._storage.get_meta(_sender_key(partition)) or b""
        new.sender = stored.decode().partition(" ")[0]  # the stored value may also name the checkpoint
        if progress := saved_progress(self._folder(new)):
            new.record(progress.offer, progress.share)
            if progress.is_verified:
                new.finish_download()

    def stop(self) -> None:
        """Interrupt all copies."""
        for new in self._arrivals.values():
            if new.task is not None:
                new.task.cancel()
        self._downloader.workers.stop()

    def take(self, partitions: Collection[int]) -> Collection[int]:
        """Of these new, empty replicas, take those that may be worth a copy. The caller hosts the others.
        A replica with the number 0 is a voter from its beginning, so its group may need it."""
        control, now_us = self._map().control, self._now_us()
        fresh = {p: _Arrival(p, now_us) for p in partitions if p != control and self._kept[p]}
        with suppress(AllsourceError):
            for partition in sorted(fresh.keys() - self._plan(fresh.values()).by_raft):
                self._storage.stage_meta({_sender_key(partition): b""})
                incoming.mark_incomplete(self._storage, partition)
                self._arrivals[partition] = fresh[partition]
        self._announce()
        return fresh.keys() & self._arrivals.keys()

    def poll(self) -> None:
        """Start, pause and cancel copies. Call this regularly."""
        is_paused = self._map().paused
        if is_paused or not self._in(_Stage.WAITING, _Stage.DOWNLOADING):
            self._downloader.workers.end_idle_soon()
        if not self._arrivals:
            return
        self._announce()
        for new in self._in(_Stage.DOWNLOADING, _Stage.INSTALLING):
            if is_paused or not self._is_wanted(new):
                new.interrupt()
                self._core.copy_space.forget(new.partition)
        is_busy = len(self._senders()) >= self._capacity.cores
        if is_busy and self._now_us() - self._planned_at_us < _BUSY_PLAN_US:
            return
        self._planned_at_us = self._now_us()
        for new in self._in(_Stage.WAITING, _Stage.DOWNLOADED):
            if not self._is_wanted(new):
                new.begin_end(self._end(new))
            elif is_paused:
                new.postpone(self._planned_at_us)
        if not is_paused:
            self._advance()

    def folders(self) -> set[Path]:
        """The folders of the unfinished copies."""
        return set(map(self._folder, self._arrivals.values()))

    def received_bytes(self) -> Mapping[int, int]:
        """By partition, the bytes that an unfinished copy has in its folder, and not yet in the store."""
        begun = [new for new in self._arrivals.values() if new.sender or new.checkpoint]
        return {new.partition: incoming.table_bytes(self._folder(new)) for new in begun}

    def _advance(self) -> None:
        for new in self._in(_Stage.DOWNLOADED):
            new.begin_installation(self._install(new))
        plan = self._plan(self._in(_Stage.WAITING))
        for partition, sender in plan.senders.items():
            new = self._arrivals[partition]
            new.begin_download(sender, self._download(new))
        for new in map(self._arrivals.__getitem__, plan.by_raft):
            new.begin_end(self._end(new))

    def _plan(self, waiting: Collection[_Arrival]) -> CopyPlan:
        is_slow = self._storage.pause_gate.outlasts_suspicion
        if self._map().paused:
            return CopyPlan([], {})
        if is_slow and self._unreported_peers():  # a quorum would seem to need this node
            return CopyPlan([], {})
        stalls_quorum = is_slow and self._is_needed()
        is_short = self._core.copy_space.spare_bytes() == 0  # only Raft can tell that a copy is small
        plan = plan_copies(
            waiting,
            self._holders([new.partition for new in waiting]) if waiting else {},
            self._senders(),
            capacity=self._capacity,
            bytes_min=max(self._bytes_min, SMALL_BYTES if is_short else 0),
            now_us=self._now_us(),
            stalls_quorum=stalls_quorum,
        )
        if stalls_quorum and plan.by_raft:
            self._log.info("syncs are too slow to add tables; Raft fills replicas", partitions=plan.by_raft)
        return plan

    def _holders(self, partitions: Collection[int]) -> dict[int, list[Holder]]:
        receiver = self._core.node_id
        return holders_of(partitions, self._inventory(), self._map(), receiver, self._unreported_peers())

    def _unreported_peers(self) -> list[str]:
        """The members that are neither down nor have reported their replicas."""
        core = self._core
        peers = [member.id for member in self._map().members if member.id != core.node_id]
        return [peer for peer in peers if core.reaches(peer) and not _has_reported(core, peer)]

    def _is_needed(self) -> bool:
        """Whether any partition's quorum needs this node. An ingestion pauses all its replicas."""
        newest = self._map()
        own = [p for p in range(newest.partitions) if self._core.node_id in newest.nodes_of(p)]
        holders = self._holders(own)
        return any(quorum_needs_receiver(len(newest.nodes_of(p)), len(holders[p])) for p in own)

    def _senders(self) -> list[str]:
        return [new.sender for new in self._in(_Stage.DOWNLOADING, _Stage.STOPPING)]

    def _in(self, *stages: _Stage) -> list[_Arrival]:
        return [new for new in self._arrivals.values() if new.stage in stages]

    def _is_wanted(self, new: _Arrival) -> bool:
        return self._core.node_id in self._map().nodes_of(new.partition)

    def _folder(self, new: _Arrival) -> Path:
        return incoming.folder_of(self._storage.path.absolute(), new.partition)

    def _announce(self) -> None:
        self._core.announce_copies(tuple((new.partition, new.copied) for new in self._arrivals.values()))

    # -- the work of the stages

    async def _download(self, new: _Arrival) -> None:
        partition, sender = new.partition, new.sender
        try:
            offer = await self._downloader.offer(sender, partition, new.checkpoint)
            check_term(offer.term, self._core.term_of(partition), partition)
            continues, new.checkpoint = offer.checkpoint == new.checkpoint, offer.checkpoint
            self._storage.stage_meta({_sender_key(partition): sender.encode()})
            self._log.info("copying a partition", partition=partition, sender=sender, continues=continues)
            await self._downloader.fetch(sender, offer, self._folder(new), partial(new.record, offer))
        except Exception as error:  # whatever it is, Raft can still fill the replica
            self._log.warning("a copy failed", partition=partition, sender=sender, reason=str(error))
            new.fail_download(error, self._now_us())
        else:
            new.finish_download()
            self._planned_at_us = 0

    async def _install(self, new: _Arrival) -> None:
        try:
            if progress := received(self._folder(new)):
                _check_plausible(progress)
                async with self._installing:
                    await self._add_tables(new.partition)
        except Exception as error:
            self._log.warning("a copy failed", partition=new.partition, reason=str(error))
        new.begin_end(self._end(new))

    async def _add_tables(self, partition: int) -> None:
        space = self._core.copy_space
        installation, waited_s = incoming.Installation(self._storage, partition), 0.0
        while True:
            size = installation.rewritten_bytes
            if size and not space.has_room(partition, size) and installation.overlaps():
                await asyncio.sleep(_SPACE_RETRY_S)
                continue
            space.forget(partition)
            if installation.step():
                return
            waited_s = waited_s + installation.pause_s if installation.waits_for else 0.0
            if waited_s - installation.pause_s < _REPORTED_WAIT_S <= waited_s:
                self._log.info("a copy waits", partition=partition, awaited=installation.waits_for)
            if waited_s > INSTALLATION_WAIT_S:
                raise StorageFault(f"its tables have waited too long for {installation.waits_for}")
            await asyncio.sleep(installation.pause_s)

    async def _end(self, new: _Arrival) -> None:
        partition, folder = new.partition, self._folder(new)
        try:
            await asyncio.to_thread(incoming.discard, folder)
        except AllsourceError as error:  # a scavenge reports the folder, and the next start removes it
            self._log.warning("cannot remove the files of a copy", reason=error.message)
        state = await self._final_state(partition)
        del self._arrivals[partition]
        self._core.copy_space.forget(partition)
        self._announce()
        self._host(state, self._kept[partition])
        if state.last_index:
            self._log.info("copied a partition", partition=partition, entries=state.last_index)
        elif new.sender and self._is_wanted(new):
            self._log.warning("gave up a copy; Raft fills the replica instead", partition=partition)

    async def _final_state(self, partition: int) -> PartitionState:
        """Empty the replica unless it is complete, and load it. Waits while the store cannot write."""
        is_corrupt = False
        while True:
            try:
                if is_corrupt:
                    self._storage.drop(partition)
                incoming.abandon(self._storage, partition)
                return self._storage.load(partition)
            except AllsourceError as error:
                is_corrupt = isinstance(error, Corrupt)
                self._log.warning("cannot host a new replica", partition=partition, reason=error.message)
                await asyncio.sleep(_RETRY_S)


def _check_plausible(progress: Progress) -> None:
    end = progress.log.tail
    if max(end.last_index, end.next_position) > INDEX_MAX or end.last_timestamp_us > TIMESTAMP_US_MAX:
        raise Corrupt("the copied log ends at an implausible index, position or time")


def _sender_key(partition: int) -> str:
    return f"copied-from/{partition}"


def _has_reported(core: MultiRaft, peer: str) -> bool:
    """A peer's first heartbeats lack the size of its store."""
    beat = core.newest_beats.get(peer)
    return beat is not None and (beat.copies is None or bool(beat.sample))
