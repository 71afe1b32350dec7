"""A replica carries out each `Ready` in order, and returns the outcome without callbacks."""

from typing import Any

import pytest

from allsource.cluster.consensus.link_health import Traffic
from allsource.cluster.consensus.messages import (
    CommitNotice,
    Damage,
    Heartbeat,
    ReadResult,
    Ready,
    Role,
    RoleChange,
)
from allsource.cluster.membership.pauses import Pauses
from allsource.cluster.shell.replica import DISK_FULL_RETRY_US, Outcome, Replica, SyncFailed
from allsource.storage.model.errors import Corrupt, DiskFull
from allsource.storage.model.log import HardState, PartitionState, PartitionWrite

pytestmark = pytest.mark.pure

SUSPICION_US = 100_000
CHANGE = RoleChange(0, 1, Role.LEADER, "n1")
READ = ReadResult("ticket", 0, 9, True)


class World:
    """A fake core, storage, links, sync thread and clock in one, which records its calls."""

    def __init__(self, *, sync_inline: bool = False) -> None:
        self.now = 1_000_000
        self.orders: list[Ready] = []
        self.trace: list[str] = []
        self.write_fails: list[Exception] = []
        self.sync_fails: Exception | None = None
        self.sync_runs_for = 0
        self.ticks = 0
        self.outage = False
        self.pauses = Pauses(SUSPICION_US, 0, self.now)
        world: Any = self
        states = {p: PartitionState(p, HardState(1, "", 7)) for p in (0, 1)}
        self.replica = Replica(
            world,
            world,
            world,
            states,
            clock=lambda: self.now,
            suspicion_us=SUSPICION_US,
            syncs=None if sync_inline else world,
        )

    # core
    def ready(self) -> Ready | None:
        return self.orders.pop(0) if self.orders else None

    def persisted(self, number: int, now: int) -> None:
        self.trace.append(f"persisted {number}")

    def quarantine(self, partition: int, reason: str, now: int) -> None:
        self.trace.append(f"quarantine {partition}: {reason}")

    def next_deadline(self) -> int:
        return self.now + 5

    def tick(self, now: int) -> None:
        self.ticks += 1

    def release_moved(self) -> list[int]:
        return []

    short_of_space = release_moved

    def stuck_beats(self) -> dict[str, Heartbeat]:
        return {}

    def links_in_doubt(self) -> list[str]:
        return ["n3"]

    def link_traffic(self, peer: str, traffic: Traffic, now: int) -> None:
        self.trace.append(f"{peer} answered {traffic.answers}")

    def is_leader(self, partition: int) -> bool:
        return False

    can_propose = entry_term = lineage = next_index = last_timestamp_us = is_complete = propose = is_leader

    def votes(self, partition: int) -> bool:
        return partition != 3

    def host(self, state: PartitionState, copy: int, now: int) -> None:
        self.trace.append(f"host {state.partition} as {copy}")

    # storage
    def write(self, writes: list[PartitionWrite]) -> None:
        if self.write_fails:
            raise self.write_fails.pop(0)
        self.trace.append(f"write {[one.partition for one in writes]}")

    def sync(self) -> None:
        self.trace.append("sync")
        self.now += 200
        if self.sync_fails is not None:
            raise self.sync_fails

    # sync thread
    def request(self, number: int) -> None:
        self.trace.append(f"request {number}")

    def running_for(self, now: int) -> int:
        return self.sync_runs_for

    # links
    def send_messages(self, peer: str, messages: list[Any]) -> None:
        self.trace.append(f"send {peer} {len(messages)}")

    def send_beat(self, peer: str, beat: Heartbeat) -> None:
        self.trace.append(f"beat {peer}")

    def traffic(self, peer: str) -> Traffic:
        return Traffic(answers=7, waiting_bytes=0)

    def renew(self, peer: str) -> None:
        self.trace.append(f"renew {peer}")


def full_ready(number: int = 1, *partitions: int) -> Ready:
    return Ready(
        writes=[PartitionWrite(p, HardState(1, "", 0)) for p in partitions or (0,)],
        number=number,
        send={"n2": [CommitNotice(p, 1, 1) for p in partitions or (0,)]},
        beats={"n2": Heartbeat(1, [])},
        changes=[CHANGE],
        committed=[(p, 9) for p in partitions or (0,)],
        reads=[READ],
    )


def test_a_ready_is_carried_out_in_order_and_its_outcome_returned() -> None:
    world = World()
    world.orders = [full_ready()]
    assert world.replica.commit_index(0) == 7
    assert world.replica.carry_out() == Outcome([CHANGE], [(0, 9)], [READ], [], [], beats=1)
    assert world.trace == ["send n2 1", "write [0]", "beat n2", "request 1"]
    assert world.replica.commit_index(0) == 9, "before anybody acts on it"
    assert world.replica.carry_out() is None


def test_a_sync_without_a_thread_runs_inline() -> None:
    world = World(sync_inline=True)
    world.orders = [full_ready(4)]
    outcome = world.replica.carry_out()
    assert outcome is not None
    assert outcome.sync_us == 200
    assert world.trace == ["send n2 1", "write [0]", "beat n2", "sync", "persisted 4"]


def test_a_failed_sync_leaves_no_outcome() -> None:
    world = World(sync_inline=True)
    world.orders, world.sync_fails = [full_ready()], OSError(5, "Input/output error")
    with pytest.raises(SyncFailed) as caught:
        world.replica.carry_out()
    assert caught.value.reason is world.sync_fails
    assert "persisted 1" not in world.trace


def test_heartbeats_are_withheld_while_the_disk_stalls() -> None:
    world = World()
    world.sync_runs_for = SUSPICION_US + 1
    world.orders = [full_ready()]
    outcome = world.replica.carry_out()
    assert outcome is not None
    assert outcome.beats == 0
    assert "beat n2" not in world.trace


def test_a_full_disk_suspends_work_until_space_is_free() -> None:
    world = World()
    world.orders = [full_ready(1), full_ready(2)]
    world.write_fails = [DiskFull("no space left"), DiskFull("still none")]
    replica = world.replica
    for why in ("no space left", "still none"):
        assert replica.carry_out() is None
        assert replica.stuck is not None
        assert replica.stuck.message == why
        assert replica.next_deadline == world.now + DISK_FULL_RETRY_US
        world.now += DISK_FULL_RETRY_US - 1
        assert replica.carry_out() is None
        world.now += 1
    replica.tick()
    replica.messages("n2", [])  # ignored: the fake core does not have this method
    assert (world.trace, world.ticks) == (["send n2 1"], 0)
    assert replica.carry_out() is not None
    assert replica.stuck is None
    assert world.trace.count("send n2 1") == 1
    assert replica.carry_out() is not None
    assert [words for words in world.trace if words.startswith("request")] == ["request 1", "request 2"]


def test_writes_waiting_for_space_are_not_applied_to_a_dropped_replica() -> None:
    """A new replica with an empty log may have started meanwhile (seed 400877, theme `members`)."""
    world = World()
    world.orders = [full_ready(1, 0, 1)]
    world.write_fails = [DiskFull("no space left")]
    assert world.replica.carry_out() is None
    world.replica.quarantine(0, "record 7 fails its CRC")
    world.replica.host(PartitionState(0), 17)
    world.now += DISK_FULL_RETRY_US
    assert world.replica.carry_out() is not None
    assert "write [1]" in world.trace


def test_a_write_that_hits_corruption_continues_without_that_partition() -> None:
    world = World()
    world.orders = [full_ready(1, 0, 1)]
    world.write_fails = [Corrupt("record 7 fails its CRC", partition=0)]
    outcome = world.replica.carry_out()
    assert outcome is not None
    assert outcome.committed == [(1, 9)]
    assert [read.ok for read in outcome.reads] == [False]
    assert world.trace[1:3] == ["quarantine 0: record 7 fails its CRC", "write [1]"]
    assert world.trace[-1] == "request 1"
    assert (world.replica.hosts(0), world.replica.hosts(1)) == (False, True)


def test_corruption_unrelated_to_a_write_is_fatal() -> None:
    world = World()
    world.orders, world.write_fails = [full_ready()], [Corrupt("a block fails its checksum")]
    with pytest.raises(Corrupt):
        world.replica.carry_out()


def test_a_partition_is_abandoned_once_and_commits_nothing_afterwards() -> None:
    world = World()
    for _ in range(2):
        world.replica.quarantine(0, "record 1")
    world.orders = [Ready(committed=[(0, 9), (1, 8)], damaged=[Damage(1, "record 2")])]
    assert world.replica.carry_out() == Outcome([], [(1, 8)], [], [Damage(1, "record 2")], [])
    assert world.trace == ["quarantine 0: record 1"]
    assert (world.replica.hosts(0), world.replica.hosts(1)) == (False, False)


def test_a_replica_is_started_and_released() -> None:
    world = World()
    world.replica.host(PartitionState(2), 17)
    world.replica.host(PartitionState(3), 17)
    assert world.trace == ["host 2 as 17", "host 3 as 17"]
    assert (world.replica.hosts(2), world.replica.hosts(3)) == (True, False), "3 has still to catch up"
    world.orders = [Ready(committed=[(2, 4)]), Ready(released=[2])]
    world.replica.carry_out()
    assert world.replica.commit_index(2) == 4
    outcome = world.replica.carry_out()
    assert outcome is not None
    assert outcome.released == [2]
    assert not world.replica.hosts(2)
