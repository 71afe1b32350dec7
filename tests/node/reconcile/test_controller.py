"""The cluster map changes through appends with optimistic concurrency, and through automatic steps."""

import asyncio
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest
import structlog

from allsource.cluster.membership import changes
from allsource.cluster.membership.assignment import found
from allsource.cluster.membership.cluster_map import MAP_TYPE, ClusterMap, Member
from allsource.cluster.protocol.requests import (
    AppendRequest,
    AppendResult,
    ChunkSlice,
    MarkState,
    ReadMark,
    ReadRequest,
    StreamPage,
)
from allsource.node.reconcile.controller import STEP_EVERY_S, Change, Controller
from allsource.storage.model.chunks import pack_events, unpack_chunks
from allsource.storage.model.errors import (
    InvalidRequest,
    MapChanged,
    NoOwner,
    NotFound,
    OutcomeUnknown,
    WrongExpectedVersion,
)
from allsource.storage.model.events import NewEvent
from tests.node.maps import founded_by
from tests.waiting import until

NEWCOMER = Member("n4", "127.0.0.1", 7044, 8044, replica_id="r4")


class Case:
    """The controller of n1 in a three-node cluster. This class fakes its stream, reconciler and core."""

    def __init__(self, highest_generation: int = 0) -> None:
        self.map = changes.with_replica_ids(
            founded_by("n1", "n2", "n3"), {"n1": "r1", "n2": "r2", "n3": "r3"}
        )
        self.versions: list[ClusterMap] = []
        self.asked: list[Any] = []
        self.rival: ClusterMap | None = None
        """A competing map that is appended just before the controller's next append."""
        self.fails: Exception | None = None
        self.ownerless: set[int] = set()
        self.up = {"n1", "n2", "n3"}
        self.leads = True
        self.settled = True
        self.newest_beats: dict[str, Any] = {}
        self.newest = self.map
        """The newest map reported to the reconciler."""
        self.loop = asyncio.get_running_loop()
        self.controller = Controller(
            self.ask,
            self,  # type: ignore[arg-type]
            self,
            lambda: self.up,
            "n1",
            self.loop,
            structlog.wrap_logger(None, processors=[lambda *_: ""]),
            highest_generation,
            read_bytes_per_s=1 << 30,
            watch=Mock(wiped=set, due=lambda: None),
            stuck=Mock(oversized=list),
        )

    def ask(self, request: AppendRequest | ReadRequest, *, reply: Any, is_system: bool, **_: Any) -> None:
        assert is_system
        self.asked.append(request)
        if self.fails is not None:
            reply(self.fails)
        elif isinstance(request, ReadMark):
            partition, name, *_ = request
            assert partition < 8, "marks are kept in partitions of events"
            if partition in self.ownerless:
                reply(NoOwner(f"partition {partition} has no owner"))
            else:
                reply(MarkState(partition, name, 0, 0, 0))
        elif not isinstance(request, AppendRequest):
            reply(self.page() if self.versions else NotFound("no map"))
        else:
            if self.rival is not None:
                self.versions.append(self.rival)
                self.rival = None
            reply(self.append(request))

    def page(self) -> StreamPage:
        (chunk,) = pack_events([NewEvent(MAP_TYPE, self.versions[-1].encode())], compress=False)
        run = ChunkSlice("$cluster", len(self.versions), 1, 0, 1, 0, 1, chunk)
        return StreamPage("$cluster", 8, len(self.versions), 1, 1, 0, False, (run,))

    def append(self, request: AppendRequest) -> AppendResult | WrongExpectedVersion:
        (part,) = request.parts
        if part.expected != len(self.versions):
            return WrongExpectedVersion("$cluster", part.expected, len(self.versions))
        ((_, type_, data, _, _),) = unpack_chunks(part.chunks)
        assert type_ == MAP_TYPE
        self.versions.append(ClusterMap.decode(data))
        return AppendResult(8, 1, 1, 1, (), False)

    # -- `Reconciler`, `Groups`

    def unused(self) -> dict[int, tuple[str, ...]]:
        return {}

    def erase(self, partitions: list[int]) -> None:
        assert not partitions

    def apply_map(self, newest: ClusterMap) -> bool:
        self.newest = newest
        return True

    def is_leader(self, partition: int) -> bool:
        return self.leads and partition == 8

    def voting_nodes(self) -> dict[int, set[str]]:
        return {}

    def is_settled(self) -> bool:
        return self.settled

    async def poll(self) -> None:
        """Advance to the next periodic check, and wait for the work that it starts."""
        self.controller._polled_at -= STEP_EVERY_S
        self.controller.poll()
        step = self.controller._step
        await until(lambda: step is None or step.done())
        if self.versions:
            self.map = self.versions[-1]


def joined(now: ClusterMap) -> ClusterMap:
    return changes.join(now, NEWCOMER)


async def test_a_change_is_appended_after_the_version_it_was_based_on() -> None:
    case = Case()
    made = await case.controller.change(joined)
    assert (made.version, made.member("n4")) == (1, case.versions[0].member("n4"))
    assert case.versions == [made]
    assert await case.controller.change(joined) == made, "it has happened already"
    assert len(case.versions) == 1


async def test_the_loop_runs_while_a_large_map_is_computed(monkeypatch) -> None:
    monkeypatch.setattr("allsource.node.reconcile.controller.PARTITIONS_ON_LOOP", 0)
    loop = asyncio.get_running_loop()

    def slowly(now):
        asyncio.run_coroutine_threadsafe(asyncio.sleep(0), loop).result(60)
        return joined(now)

    assert (await Case().controller.change(slowly)).member("n4")


async def test_the_reconciler_is_notified_of_maps_that_were_read_or_written() -> None:
    """The node's own replica of the control partition may be the corrupt one."""
    case = Case()
    case.versions = [changes.join(case.map, NEWCOMER)]
    await case.controller.change(lambda now: now)
    assert case.newest == case.versions[0]
    made = await case.controller.change(lambda now: changes.leave(now, "n4"))
    assert case.newest == made
    assert made.version == 2


async def test_the_later_of_two_concurrent_changes_is_recomputed() -> None:
    case = Case()
    other = replace(NEWCOMER, id="n5", port=7055, http_port=8055, replica_id="r5")
    case.rival = changes.join(case.map, other)
    made = await case.controller.change(joined)
    assert (made.version, [member.id for member in made.members]) == (2, ["n1", "n2", "n3", "n4", "n5"])


async def test_a_change_planned_for_an_older_map_is_rejected() -> None:
    case = Case()
    await case.controller.change(joined)
    with pytest.raises(MapChanged) as caught:
        await case.controller.change(lambda now: changes.leave(now, "n2"), expected=0)
    assert caught.value.details == {"map_version": 1}
    assert len(case.versions) == 1


async def test_storing_the_founding_map_invalidates_no_plan() -> None:
    """The map is stored automatically a second after bootstrap, when an operator may be confirming a
    plan."""
    case = Case()
    await case.poll()
    assert case.map.version == 1
    made = await case.controller.change(joined, expected=0)
    assert made.version == 2
    with pytest.raises(MapChanged):
        await case.controller.change(lambda now: changes.leave(now, "n2"), expected=0)


@pytest.mark.parametrize(
    "first",
    [
        lambda now: changes.take_out(now, "n3", living={"n1", "n2"}),
        lambda now: changes.apply(now, now.members, replication_factor=2),
    ],
    ids=["a member is dead", "fewer replicas"],
)
async def test_a_first_change_invalidates_a_plan_even_if_it_adds_no_replica(first: Change) -> None:
    """Guards against mistaking the change for the founding map, so that a second operator undoes it."""
    case = Case()
    await case.controller.change(first, expected=0)
    with pytest.raises(MapChanged):
        await case.controller.change(joined, expected=0)


async def test_addresses_that_cut_off_a_majority_are_not_appended() -> None:
    case = Case()
    moved = [replace(one, port=one.port + 100) for one in case.map.members]
    with pytest.raises(InvalidRequest) as caught:
        await case.controller.change(lambda now: changes.apply(now, [now.members[0], *moved[1:]], 3))
    assert caught.value.details == {"reason": "cuts_off_majority", "nodes": ["n2", "n3"]}
    assert case.versions == []
    await case.controller.change(lambda now: changes.apply(now, [*now.members[:2], moved[2]], 3))
    assert len(case.versions) == 1


async def test_an_invalid_change_is_reported_to_the_caller() -> None:
    case = Case()
    with pytest.raises(InvalidRequest, match="no member"):
        await case.controller.change(lambda now: changes.leave(now, "n9"))
    case.fails = OutcomeUnknown("no answer")
    with pytest.raises(OutcomeUnknown):
        await case.controller.change(joined)


async def test_a_member_is_dropped_only_if_every_partition_has_a_quorum_without_it() -> None:
    """Disks are replaced one after another, and the first new one has barely begun to catch up. The map
    already lists a replica on n2, but dropping n3 would lose the last quorum permanently."""
    case = Case()
    await case.controller.do_without("n3")
    assert case.asked == [], "it is up, and the change says so"
    case.up.discard("n3")
    await case.controller.do_without("n3")
    case.ownerless = {5}
    with pytest.raises(InvalidRequest, match="n3 is still needed: partition 5 has no owner"):
        await case.controller.do_without("n3")
    case.map = changes.replace(case.map, "n3", case.up)
    await case.controller.do_without("n3")


async def test_the_leader_stores_the_founding_map_once_it_names_all_directories() -> None:
    case = Case()
    whole, case.map = case.map, founded_by("n1", "n2", "n3")
    await case.poll()
    assert case.asked == []
    case.map = whole
    await case.poll()
    assert [member.replica_id for member in case.map.members] == ["r1", "r2", "r3"]
    assert (case.map.version, case.map.replicas) == (1, founded_by("n1", "n2", "n3").replicas)
    await case.poll()
    assert len(case.versions) == 1


async def test_joins_and_leaves_complete_when_all_partitions_are_settled() -> None:
    case = Case()
    await case.poll()
    await case.controller.change(joined)
    await case.controller.change(lambda now: changes.leave(now, "n2"))
    case.settled = False
    await case.poll()
    await case.poll()
    assert [member.state for member in case.map.members] == ["member", "leaving", "member", "joining"]
    case.settled = True
    await case.poll()
    assert [(member.id, member.state) for member in case.map.members] == [
        ("n1", "member"),
        ("n3", "member"),
        ("n4", "member"),
    ]
    assert case.map.removed == {"r2": case.map.version}


async def test_being_settled_under_one_map_removes_no_member_under_the_next() -> None:
    """A step becomes due while all is settled, but starts just after a new map in which members leave.
    Guards against removing them immediately, which can lose the only quorum of a partition."""
    case = Case()
    await case.poll()
    await case.controller.change(joined)
    case.map = case.versions[-1]
    case.controller._polled_at -= STEP_EVERY_S
    case.controller.poll()
    case.versions.append(changes.leave(case.map, "n2"))  # committed before the step has begun
    case.map = case.versions[-1]
    step = case.controller._step
    assert step is not None
    await step
    assert case.versions[-1] == case.map
    assert case.map.member("n2") is not None


async def test_only_the_leader_of_the_control_partition_takes_automatic_steps() -> None:
    case = Case()
    case.leads = False
    await case.poll()
    assert case.asked == []


async def test_a_map_whose_numbers_are_in_the_logs_already_gets_an_offset_at_any_node() -> None:
    case = Case(highest_generation=9)
    case.leads = False
    case.map = replace(case.map, version=1)
    case.versions.append(case.map)
    case.controller._polled_at = float("-inf")
    case.controller.poll()
    await until(lambda: len(case.versions) == 2)
    assert case.versions[-1].copy_offset > 9
    assert case.versions[-1].replicas == case.map.replicas


async def test_a_change_that_comes_before_that_step_has_the_offset_too() -> None:
    case = Case(highest_generation=9)
    changed = await case.controller.change(lambda now: changes.join(now, NEWCOMER))
    assert min(filter(None, (changed.generation_at(p, "n4") for p in range(8)))) > 9


@pytest.mark.parametrize("version", [0, 1], ids=["at the founding", "after an upgrade"])
async def test_the_leader_takes_the_quorum_of_the_map_out_of_one_zone(version: int) -> None:
    case, zones = Case(), dict(zip(["n1", "n2", "n3", "n4", "n5"], "aaabc", strict=True))
    members = tuple(Member(node, node, 7000, 8000, zone, f"r-{node}") for node, zone in zones.items())
    case.map = before = replace(case.map, version=version, members=members, replicas=found(zones, 8, 3))
    case.versions = [before] * version
    assert len(before.replicas[-1]) == 5
    await case.poll()
    case.map = after = case.versions[-1]
    assert sorted(zones[node] for node in after.nodes_of(after.control)) == ["a", "b", "c"]
    assert (after.version, after.replicas[:-1]) == (version + 1, before.replicas[:-1])
    await case.poll()
    assert case.versions[-1] is after
