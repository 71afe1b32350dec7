"""Changes the cluster map: for operators, for joining nodes, and in automatic follow-up steps.

A change is a pure function of the map (`cluster.membership.changes`). It is computed from the newest
version and appended with optimistic concurrency, so of two concurrent changes one is recomputed. Any node
can make a change, because the append is routed to the control partition's leader.

That leader also takes the automatic steps: it stores the first version, spreads its own voters over the
zones, promotes joining nodes that have caught up, removes nodes that have finished leaving, moves the
replicas of lost nodes and full disks, and replaces empty disks. Each step depends only on the map, the Raft
groups and what peers report, so a new leader continues where the last one stopped. A paused map gets no
step after its first version.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import NamedTuple

from structlog.typing import FilteringBoundLogger

from allsource.cluster.consensus.multiraft import MultiRaft
from allsource.cluster.membership import changes, recovery
from allsource.cluster.membership.addresses import Endpoint, check_reachable
from allsource.cluster.membership.cluster_map import (
    CONTROL_STREAM,
    MAP_TYPE,
    ClusterMap,
    Member,
    MemberState,
)
from allsource.cluster.membership.decisions import Action, Decision
from allsource.cluster.membership.departure import Departure
from allsource.cluster.membership.erasure import ErasureStep, Evidence, decide
from allsource.cluster.membership.inventory import Inventory
from allsource.cluster.protocol.requests import (
    AppendPart,
    AppendRequest,
    AppendResult,
    MarkState,
    PartitionPage,
    ReadMark,
    ReadPartition,
    ReadStream,
    StreamPage,
    read_from,
)
from allsource.node.reconcile.placement_watch import PlacementWatch
from allsource.node.reconcile.reconciler import NEWEST, Reconciler, map_in
from allsource.node.requests.internal import SubmitSystem, call
from allsource.storage.model.chunks import pack_events
from allsource.storage.model.errors import (
    AllsourceError,
    InvalidRequest,
    MapChanged,
    NotFound,
    Overloaded,
    WrongExpectedVersion,
)
from allsource.storage.model.events import NewEvent
from allsource.storage.model.partition import CONTROL_STREAMS

PARTITIONS_ON_LOOP = 32
"""The event loop computes the maps of up to this many partitions itself."""
ATTEMPTS_MAX = 20
"""How often a change is recomputed after losing a race with another change."""
STEP_EVERY_S = 1.0
"""How often the leader checks whether an automatic step is due."""

_ANY_MARK = "any"

Change = Callable[[ClusterMap], ClusterMap]
"""Returns the next map, or its argument if there is nothing to change."""

PAGE_EVENTS = 1000
OVERLOADED_PAUSE_S = 0.5


class StuckReplicas(NamedTuple):
    """What the `Eraser` needs to replace the replicas of a node that cannot write its log (rule 57)."""

    oversized: Callable[[], Sequence[int]]
    """Returns the partitions to copy again. There are none while the node can write."""
    outcomes: Callable[[], int]
    """Returns a number that stays the same for as long as the node serves nothing."""
    release: Callable[[Sequence[int]], None]


def _first(now: ClusterMap) -> ClusterMap:
    """The founding map as the first event of its stream."""
    return now if now.version else replace(changes.spread_control(now), version=1)


def _next_version(now: ClusterMap) -> ClusterMap:
    return replace(now, version=now.version + 1)


class Controller:
    """Commits changes to the cluster map, and runs the automatic steps and the `Eraser`."""

    def __init__(
        self,
        submit: SubmitSystem,
        reconciler: Reconciler,
        groups: MultiRaft,
        living: Callable[[], Collection[str]],
        node_id: str,
        loop: asyncio.AbstractEventLoop,
        log: FilteringBoundLogger,
        highest_generation: int = 0,
        *,
        read_bytes_per_s: int,
        watch: PlacementWatch,
        stuck: StuckReplicas,
        locate: Callable[[Member], Endpoint] = Endpoint.of,
    ) -> None:
        """`living` returns the members that are up. `highest_generation` is the highest replica number in
        this node's data partitions at startup. `read_bytes_per_s` limits the reads of the `Eraser`.
        `locate` returns where a member listens."""
        self.watch = watch
        self.departure = Departure()
        self._locate = locate
        self._highest_generation = highest_generation
        self._submit = submit
        self._reconciler = reconciler
        self._computing = asyncio.Lock()
        self._began_with = reconciler.map
        self._groups = groups
        self.living = living
        """Returns the members that are up, including this node."""
        self._loop = loop
        self._log = log
        self._step: asyncio.Task[None] | None = None
        self._polled_at = loop.time()
        self.eraser = Eraser(
            node_id, reconciler, groups, living, submit, self.change, read_bytes_per_s, log, stuck=stuck
        )

    @property
    def map(self) -> ClusterMap:
        """The cluster map in use on this node."""
        return self._reconciler.map

    def inventory(self) -> Inventory:
        """What a change of the members should consider."""
        return self.watch.inventory()

    # -- changes

    async def change(self, make: Change, expected: int | None = None) -> ClusterMap:
        """Compute the next map from the newest one, commit it, and return it.

        `make` may be called several times, and returns its argument if there is nothing to change.
        `expected` is the version that the change was planned for.

        Raises `MapChanged` if that version is no longer the newest, and `InvalidRequest` if the new
        addresses would cut off a majority. Errors of `make` and of the append propagate.
        """
        wiped = self.watch.wiped()
        for _ in range(ATTEMPTS_MAX):
            newest = await self._newest()
            if expected is not None and not self._is_as_planned(newest, expected):
                raise MapChanged(
                    f"the cluster map is now at version {newest.version}, not {expected}; nothing was "
                    "changed. Check the cluster's status, then repeat the command",
                    map_version=newest.version,
                )
            base = recovery.above_logs(newest, self._highest_generation)
            changed = await self._computed(make, base)
            if changed == base:
                return newest
            machines = base.machines()
            changed = changes.bar(changed, [node for node in wiped if machines.get(node) == node])
            self._check_addresses(base, changed)
            with suppress(WrongExpectedVersion):
                await self._append(changed, newest.version)
                self._reconciler.apply_map(changed)
                return changed
        raise MapChanged("the cluster map keeps changing; nothing was changed, try again")

    async def _computed(self, make: Change, base: ClusterMap) -> ClusterMap:
        """Assigning 1,024 partitions takes seconds, so a thread does that. Only `_settle` is not pure."""
        if base.partitions <= PARTITIONS_ON_LOOP or make == self._settle:
            return make(base)
        async with self._computing:  # each further thread would compete with the loop for the GIL
            return await asyncio.to_thread(make, base)

    def _is_as_planned(self, newest: ClusterMap, expected: int) -> bool:
        """Whether a change was planned for this map. Storing the founding map does not count as a
        change."""
        founding = replace(newest, version=0, copy_offset=self._began_with.copy_offset)
        return newest.version == expected or (expected == 0 and founding == self._began_with)

    def _check_addresses(self, before: ClusterMap, after: ClusterMap) -> None:
        """Raise `InvalidRequest` if the addresses in `after` would cut off a majority."""
        living = self.living()
        listening = {
            member.id: self._locate(member).address for member in before.members if member.id in living
        }
        check_reachable(before, after, listening, self._groups.voting_nodes())

    async def before_change(self) -> ClusterMap:
        """The map before the unfinished joins and departures; the newest if there are none."""
        history = [await self._newest()]
        while any(member.state is not MemberState.MEMBER for member in history[-1].members):
            if (version := history[-1].version - 1) > 0:
                history.append(map_in(await call(self._submit, read_from(NEWEST, version), StreamPage)))
            elif version == self._began_with.version:  # the founding map is not an event
                history.append(self._began_with)
            else:
                break
        return changes.before_change(history[::-1])

    async def do_without(self, node: str) -> None:
        """Raise `InvalidRequest` if a partition has no quorum without this member, which is down and whose
        data is about to be discarded. The map cannot tell, because it also lists replicas that are still
        empty."""
        member = self.map.member(node)
        if member is None or changes.is_awaited(member) or node in self.living():
            return  # nothing depends on it, or the change itself reports the error
        partitions = range(self.map.partitions)
        try:  # each linearizable read needs a quorum
            await asyncio.gather(
                *[call(self._submit, ReadMark(p, _ANY_MARK), MarkState) for p in partitions]
            )
        except AllsourceError as error:
            raise InvalidRequest(
                f"{node} is still needed: {error.message}. Start it with its data, and keep it running"
                " until the new replicas have caught up (allsource cluster status)"
            ) from error

    async def _newest(self) -> ClusterMap:
        try:
            page = await call(self._submit, NEWEST, StreamPage)
        except NotFound:  # the map is still the founding one, which every founder has
            return self._reconciler.map
        newest = map_in(page)
        self._reconciler.apply_map(newest)
        return newest

    async def _append(self, changed: ClusterMap, expected: int) -> None:
        assert changed.version == expected + 1, "a change makes the next version"
        event = NewEvent(MAP_TYPE, changed.encode())
        part = AppendPart(CONTROL_STREAM, expected, pack_events([event], compress=False))
        await call(self._submit, AppendRequest((part,)), AppendResult)

    # -- automatic steps

    def poll(self) -> None:
        """Start the next automatic step, if one is due. Call this once per heartbeat interval."""
        self.watch.poll()
        now = self._loop.time()
        self.departure.observe(self.map, self._groups.is_settled, now)
        if now - self._polled_at < STEP_EVERY_S or (self._step is not None and not self._step.done()):
            return
        self._polled_at = now
        present = self._reconciler.map
        self.eraser.poll()
        # The step is due for this version only, and a newer one may arrive before the task starts.
        if (due := self._due(present)) is not None:
            step = self._take(due, present.version)
            self._step = self._loop.create_task(step, name="a step of the cluster map")

    def _due(self, present: ClusterMap) -> Change | None:
        """The automatic change that this node should make to the map now, or None."""
        groups = self._groups
        if present.version and recovery.above_logs(present, self._highest_generation) is not present:
            return _next_version  # `change` adds the offset
        if present.paused or not groups.is_leader(present.control):
            return None
        if present.version == 0:
            founders = [member for member in present.members if not changes.is_awaited(member)]
            return _first if all(member.replica_id for member in founders) else None
        if changes.spread_control(present) is not present:
            return changes.spread_control
        if (decision := self.watch.due()) is not None:
            return decision
        has_transitions = any(member.state is not MemberState.MEMBER for member in present.members)
        return (
            self._settle if has_transitions and groups.is_settled() and not self._gives_notice() else None
        )

    def _gives_notice(self) -> bool:
        """Whether a load balancer may still send requests to a member that is about to be removed."""
        running = set(self.departure.drained).intersection(self.living())
        beats = (self._groups.newest_beats.get(node) for node in running)
        return not self.departure.is_notice_over and any(beat and beat.serves_http for beat in beats)

    def _settle(self, newest: ClusterMap) -> ClusterMap:
        """Settle the map after one last check. A member that is removed too early takes its replicas with
        it."""
        return changes.settle(newest) if self._groups.is_settled() else newest

    async def _take(self, due: Change, expected: int) -> None:
        try:
            if isinstance(due, Decision) and due.action is Action.REPLACE:
                await self.do_without(due.node)
                if due.node in self.living() or self.watch.due() != due:
                    return  # for example, the old directory has returned during the reads
            changed = await self.change(due, expected)
        except InvalidRequest as error:
            self._log.warning("an automatic change of the cluster map was rejected", reason=error.message)
        except AllsourceError:
            pass  # the step stays due, here or at the next leader
        else:
            if changed.version > expected:
                self._log.info("changed the cluster map", version=changed.version)
                if isinstance(due, Decision):
                    self.watch.record(due, changed.version)
                self._polled_at = 0.0  # the next step may already be due

    def stop(self) -> None:
        """Stop the automatic steps and the eraser."""
        self.eraser.stop()
        if self._step is not None:
            self._step.cancel()


class Eraser:
    """Erases this node's corrupt, released and oversized replicas, as `cluster.membership.erasure` allows.

    This is the only caller of `Reconciler.erase`. It collects the evidence, and performs the read and the
    change of the map that the rule asks for. It stores nothing: after a restart, the evidence is collected
    again.
    """

    def __init__(
        self,
        node_id: str,
        reconciler: Reconciler,
        peers: MultiRaft,
        living: Callable[[], Collection[str]],
        submit: SubmitSystem,
        change: Callable[[Callable[[ClusterMap], ClusterMap]], Awaitable[ClusterMap]],
        bytes_per_s: int,
        log: FilteringBoundLogger,
        *,
        stuck: StuckReplicas,
    ) -> None:
        """`change` commits a change of the map. `bytes_per_s` limits the reads."""
        self._stuck = stuck
        self._node_id = node_id
        self._reconciler = reconciler
        self._peers = peers
        self._living = living
        self._submit = submit
        self._change = change
        self._bytes_per_s = bytes_per_s
        self._log = log
        self.reading: asyncio.Task[None] | None = None
        """The task that reads partitions, one after another."""

    def poll(self) -> None:
        """Erase what may be erased, in one write, and start the reads that are due."""
        verdicts = {partition: self._verdict(partition) for partition in self._reconciler.unused()}
        self._reconciler.erase(
            [partition for partition in verdicts if verdicts[partition] is ErasureStep.ERASE]
        )
        unread = [partition for partition in verdicts if verdicts[partition] is ErasureStep.READ]
        if self.reading is not None and not self.reading.done():
            return
        if unread:
            self.reading = asyncio.create_task(self._verify_all(unread), name="verify other replicas")
        elif oversized := self._stuck.oversized():
            self.reading = asyncio.create_task(self._copy_again(oversized), name="replace replicas")

    def stop(self) -> None:
        """Cancel the reads."""
        if self.reading is not None:
            self.reading.cancel()

    def _verdict(self, partition: int, *, was_read: bool = False) -> ErasureStep:
        successors = self._reconciler.unused().get(partition)
        if successors is None:
            return ErasureStep.KEEP
        return self._decide(partition, self._peers.leader_of(partition), successors, was_read=was_read)

    def _decide(
        self, partition: int, leader: str | None, successors: Collection[str], *, was_read: bool
    ) -> ErasureStep:
        reconciler, me = self._reconciler, self._node_id
        up = set(self._living()) - {me}
        return decide(
            Evidence(
                leader=leader,
                up=up,
                healthy={node for node in up if partition not in self._peers.damaged.get(node, ())},
                wanted=set(reconciler.map.nodes_of(partition)) - {me},
                successors=set(successors) - {me},
                is_named=reconciler.map.generation_at(partition, me) == reconciler.generation_of(partition),
                was_read=was_read,
                is_paused=reconciler.map.paused,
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
        generation = self._reconciler.generation_of(partition)
        if generation is None or self._verdict(partition) is not ErasureStep.READ:
            return
        await self._read_all(partition)

        def verdict() -> ErasureStep:
            """The read counts only for the replica that was unused when the read began."""
            return self._verdict(
                partition, was_read=self._reconciler.generation_of(partition) == generation
            )

        def renew(now: ClusterMap) -> ClusterMap:
            return (
                changes.renew(now, partition, self._node_id, generation)
                if verdict() is ErasureStep.RENEW and not now.paused
                else now
            )

        if verdict() is ErasureStep.RENEW:
            await self._change(renew)
        if verdict() is ErasureStep.ERASE:
            self._reconciler.erase([partition])

    async def _copy_again(self, partitions: Sequence[int]) -> None:
        """Replace these replicas together, because fewer would leave no space for their copies. They stay
        in their groups until they are erased, so the node can use them if it gets space meanwhile."""
        outcomes, kept = self._stuck.outcomes(), {p: self._reconciler.generation_of(p) for p in partitions}

        def may_continue(*, was_read: bool) -> bool:
            leader_of = self._peers.registry.leader_of  # a stuck group does not follow its leader
            is_unchanged = self._stuck.outcomes() == outcomes and not self._reconciler.map.paused
            return is_unchanged and all(
                p in self._peers.groups
                and self._decide(p, leader_of(p), (), was_read=was_read) is not ErasureStep.KEEP
                for p in partitions
            )

        def renew(now: ClusterMap) -> ClusterMap:
            if now.paused or not may_continue(was_read=True):
                return now
            return changes.renew_all(now, self._node_id, kept)

        try:
            for partition in partitions:
                if not may_continue(was_read=False):
                    return
                await self._read_all(partition)
            await self._change(renew)
        except AllsourceError as error:
            self._log.warning("keeping the replicas that hold deleted events", reason=error.message)
            return
        named = self._reconciler.map.generation_at
        if may_continue(was_read=True) and all(named(p, self._node_id) != kept[p] for p in partitions):
            self._log.warning(
                "the disk is too full to receive deletions; copying these replicas again",
                partitions=sorted(partitions),
            )
            self._stuck.release(partitions)
            self._reconciler.erase(partitions)

    async def _read_all(self, partition: int) -> None:
        """Read every event of the partition. The leader verifies each one that it returns."""
        if partition != self._reconciler.map.control:
            await self._read_to_end(ReadPartition(partition, limit=PAGE_EVENTS))
            return
        for stream in CONTROL_STREAMS:
            with suppress(NotFound):  # a quorum has confirmed that the stream is empty
                await self._read_to_end(ReadStream(stream, limit=PAGE_EVENTS))

    async def _read_to_end(self, read: ReadPartition | ReadStream) -> None:
        """Read up to the event that was the newest at the first page: writers may never stop."""
        number, last = 1, None
        while last is None or 0 < number <= last:
            page: PartitionPage | StreamPage
            try:
                if isinstance(read, ReadPartition):
                    page = await call(self._submit, read_from(read, number), PartitionPage)
                    newest = page.last_position
                else:
                    page = await call(self._submit, read_from(read, number), StreamPage)
                    newest = page.current_version
            except Overloaded:
                await asyncio.sleep(OVERLOADED_PAUSE_S)
                continue
            number, last = page.next_from, newest if last is None else last
            bytes_per_s = self._reconciler.map.catch_up_bytes_per_s or self._bytes_per_s
            await asyncio.sleep(sum(len(piece.chunk.data) for piece in page.slices) / bytes_per_s)
