"""The driver executes each `Ready` in order, acts on the outcomes, and sends nothing after an exception."""

import asyncio
import threading
from itertools import pairwise
from typing import Any
from unittest import mock

import pytest

from allsource.cluster.consensus.messages import (
    CommitNotice,
    Heartbeat,
    ReadResult,
    ReadRound,
    Ready,
    Role,
    RoleChange,
)
from allsource.cluster.consensus.validation import ProtocolViolation
from allsource.cluster.membership.pauses import Pauses
from allsource.cluster.shell.replica import DISK_FULL_RETRY_US, Outcome
from allsource.node.replica.driver import Driver
from allsource.storage.files.sync_thread import SyncThread
from allsource.storage.model.errors import Corrupt, DiskFull
from allsource.storage.model.log import HardState, PartitionState, PartitionWrite
from tests.node.members import clock, until

pytestmark = pytest.mark.pure

SUSPICION_US = 100_000
WRITE = PartitionWrite(0, HardState(1, "", 0))
BEAT = Heartbeat(1, [])


class Core:
    """A fake core that returns the `Ready` values that a test supplies."""

    outage = False

    def __init__(self) -> None:
        self.orders: list[Ready] = []
        self.done: list[Any] = []
        self.ticks = 0
        self.pauses = Pauses(SUSPICION_US, 0, clock())
        self.deadline = clock() + 60_000_000
        self.groups: dict[int, Any] = {}

    def ready(self) -> Ready | None:
        return self.orders.pop(0) if self.orders else None

    def persisted(self, number: int, now: int) -> None:
        self.done.append(number)

    def release_moved(self) -> list[int]:
        return []

    short_of_space = release_moved

    def stuck_beats(self) -> dict[str, Heartbeat]:
        return {}

    def links_in_doubt(self) -> list[str]:
        return []

    def tick(self, now: int) -> None:
        self.ticks += 1
        self.deadline = now + 60_000_000

    def next_deadline(self) -> int:
        return self.deadline

    def receive(self, peer: str, messages: list[Any], now: int) -> None:
        raise AssertionError("two leaders in term 4 of partition 0")

    receive_beat = peer_connected = receive

    def is_leader(self, partition: int) -> bool:
        return False

    can_propose = is_leader
    propose = is_leader
    entry_term = lineage = is_leader
    next_index = last_timestamp_us = is_complete = is_leader


class World:
    """A fake of the storage, the links and the request handling that records every call."""

    def __init__(self) -> None:
        self.trace: list[Any] = []
        self.more = 0
        self.gate = threading.Event()
        self.gate.set()
        self.syncs = 0
        self.sync_error: Exception | None = None
        self.full = False
        self.driver: Driver | None = None
        self.raises: dict[str, Exception] = {}
        """The exception that the request handling raises, by kind of outcome."""

    def told(self, name: str, words: str) -> None:
        self.trace.append(words)
        if error := self.raises.get(name):
            raise error

    # storage
    def write(self, writes: list[PartitionWrite]) -> None:
        if self.full:
            raise DiskFull("no space left")
        self.trace.append("write")

    def sync(self) -> None:
        assert self.gate.wait(10)
        if self.sync_error is not None:
            raise self.sync_error
        self.syncs += 1

    # links
    def send_messages(self, peer: str, messages: list[Any]) -> None:
        self.trace.append(f"send {peer}")

    def send_beat(self, peer: str, beat: Heartbeat) -> None:
        self.trace.append(f"beat {peer}")

    # work
    def propose_queued(self) -> bool:
        self.trace.append("pump")
        self.more -= 1
        return self.more > 0

    def act(self, outcome: Outcome) -> None:
        assert self.driver is not None
        for _ in outcome.changes:
            self.told("changes", "changed")
        for partition, commit in outcome.committed:
            self.told(
                "committed", f"committed {commit}, told {self.driver.replica.commit_index(partition)}"
            )
        for _ in outcome.reads:
            self.told("reads", "read")
        if outcome.beats and (error := self.raises.get("beats")):
            raise error

    def synced(self, took_us: int) -> None:
        if error := self.raises.get("synced"):
            raise error

    def stuck(self, error: DiskFull | None) -> None:
        self.trace.append("stuck" if error else "unstuck")

    def sync_failed(self, error: BaseException) -> None:
        self.told("sync_failed", f"sync failed: {error}")

    def broken(self, error: Exception) -> None:
        assert self.driver is not None
        self.driver.schedule()  # must have no effect
        self.driver.beat("n2", BEAT)
        self.told("broken", f"broken: {error}")


class Shell:
    def __init__(self, *, sync_inline: bool = False, has_many_users: bool = False) -> None:
        self.core = Core()
        self.world = World()
        world: Any = self.world
        core: Any = self.core
        self.driver: Driver = Driver(
            core,
            world,
            world,
            {0: PartitionState(0, HardState(1, "", 7))},
            loop=asyncio.get_running_loop(),
            clock=clock,
            suspicion_us=SUSPICION_US,
            sync_inline=sync_inline,
            has_many_users=lambda: has_many_users,
        )
        self.world.driver, self.driver.work = self.driver, self.world

    @property
    def sync_thread(self) -> SyncThread:
        assert self.driver._sync_thread is not None
        return self.driver._sync_thread

    def order(self, *orders: Ready) -> None:
        self.core.orders += orders
        self.driver.schedule()


@pytest.fixture
async def shell() -> Any:
    shell = Shell()
    shell.sync_thread.start()
    yield shell
    shell.world.gate.set()
    shell.driver.stop()


def full_ready(number: int = 1) -> Ready:
    return Ready(
        writes=[WRITE],
        number=number,
        send={"n2": [CommitNotice(0, 1, 1)]},
        beats={"n2": BEAT},
        changes=[RoleChange(0, 1, Role.LEADER, "n1")],
        committed=[(0, 9)],
        reads=[ReadResult(None, 0, 9, True)],
    )


async def test_a_ready_is_executed_in_order(shell: Shell) -> None:
    assert shell.driver.replica.commit_index(0) == 7
    shell.order(full_ready())
    await until(lambda: shell.core.done)
    assert shell.world.trace[:8] == [
        "pump",
        "send n2",
        "write",
        "beat n2",
        "changed",
        "committed 9, told 9",
        "read",
        "pump",
    ]
    assert shell.core.done == [1]


async def test_a_deadline_less_than_a_millisecond_ahead_is_slept_for(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    """uvloop turns a delay under half a millisecond into `call_soon`, so the node would busy-wait."""
    loop = mock.Mock()
    monkeypatch.setattr(shell.driver, "_loop", loop)
    monkeypatch.setattr(shell.driver, "_clock", lambda: shell.core.deadline - 300)
    shell.driver._turn()
    loop.call_later.assert_called_once_with(0.001, mock.ANY)


async def test_many_wakeups_cause_one_iteration(shell: Shell) -> None:
    for _ in range(10):
        shell.driver.schedule()
    await asyncio.sleep(0.005)
    assert shell.world.trace == ["pump"]


async def test_work_left_by_one_iteration_is_done_by_the_next(shell: Shell) -> None:
    shell.world.more = 3
    shell.driver.schedule()
    await until(lambda: len(shell.world.trace) == 3)
    assert shell.world.trace == ["pump"] * 3


async def test_the_loop_runs_other_callbacks_between_two_batcher_runs(shell: Shell) -> None:
    """Otherwise a request would wait for everything that a flood has queued."""
    loop, trace = asyncio.get_running_loop(), shell.world.trace
    shell.world.more = 3
    shell.driver.schedule()
    loop.call_soon(loop.call_soon, lambda: trace.append("request"))
    await until(lambda: trace.count("pump") == 3)
    assert trace == ["pump", "request", "pump", "pump"]


async def test_a_read_is_confirmed_and_served_between_two_batcher_runs(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("allsource.node.replica.driver.PAUSE_US", 60_000_000)
    trace = shell.world.trace
    shell.world.more = 2
    shell.driver.schedule()
    await asyncio.sleep(0)
    shell.order(Ready(reads=[ReadResult(None, 0, 7, True)]))
    for _ in range(3):
        await asyncio.sleep(0)
    assert trace == ["pump", "read"]
    await until(lambda: trace == ["pump", "read", "pump"])


async def test_the_batcher_pauses_no_longer_than_its_limit(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("allsource.node.replica.driver.PAUSE_ITERATIONS", 1 << 60)
    shell.world.more = 2
    shell.driver.schedule()
    await until(lambda: shell.world.trace == ["pump", "pump"])


async def test_a_peer_request_does_not_make_the_batcher_run_earlier(shell: Shell) -> None:
    """Guards against a batcher run for each request, several per loop iteration, under mixed load."""
    shell.core.receive = lambda *_: None  # type: ignore[method-assign]
    shell.world.more = 3
    shell.driver.schedule()
    while shell.world.more > 0:
        before = shell.world.more
        for _ in range(3):
            shell.driver.messages("n2", [ReadRound(1, [(0, 1)])])
        assert before - shell.world.more <= 1
        await asyncio.sleep(0)


async def test_writes_during_a_sync_share_the_next_one(shell: Shell) -> None:
    shell.world.gate.clear()
    shell.order(Ready(writes=[WRITE], number=1))
    await until(lambda: shell.sync_thread.running_for(clock()))
    for number in (2, 3, 4, 5):
        shell.order(Ready(writes=[WRITE], number=number))
        await asyncio.sleep(0)
    assert shell.core.done == []
    shell.world.gate.set()
    await until(lambda: shell.core.done == [1, 5])
    assert shell.world.syncs == 2


@pytest.mark.parametrize("has_many_users", [False, True])
async def test_syncs_are_urgent_while_users_compete(has_many_users: bool) -> None:
    assert Shell(has_many_users=has_many_users).sync_thread._is_urgent() is has_many_users


async def test_a_node_whose_disk_stalls_does_not_look_alive(shell: Shell) -> None:
    shell.world.gate.clear()
    shell.order(Ready(writes=[WRITE], number=1))
    await until(lambda: shell.sync_thread.running_for(clock()) > SUSPICION_US)
    shell.order(Ready(beats={"n2": BEAT}))
    await asyncio.sleep(0)
    assert "beat n2" not in shell.world.trace
    shell.world.gate.set()
    await until(lambda: shell.core.done)
    shell.order(Ready(beats={"n2": BEAT}))
    await until(lambda: "beat n2" in shell.world.trace)


async def test_a_full_disk_stops_everything_until_space_is_free(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("allsource.cluster.shell.replica.DISK_FULL_RETRY_US", 1000)
    shell.world.full = True
    shell.order(full_ready(1), Ready(writes=[WRITE], number=2))
    await until(lambda: shell.world.trace.count("stuck") >= 3)
    assert shell.driver.replica.stuck is not None
    assert set(shell.world.trace) == {"pump", "send n2", "stuck"}
    assert shell.core.done == []
    shell.world.full = False
    await until(lambda: 2 in shell.core.done)
    assert shell.world.trace.count("write") == 2
    assert "unstuck" in shell.world.trace
    assert shell.driver.replica.stuck is None


async def test_a_full_disk_is_retried_four_times_a_second_regardless_of_load(shell: Shell) -> None:
    """Guards against a retry in every loop iteration."""
    tries: list[int] = []

    def full(writes: list[PartitionWrite]) -> None:
        tries.append(clock())
        raise DiskFull("no space left")

    shell.world.write = full  # type: ignore[method-assign]
    shell.order(full_ready())
    await until(lambda: bool(tries))
    while clock() - tries[0] < DISK_FULL_RETRY_US:
        shell.driver.schedule()
        shell.driver.messages("n2", [])  # not for the core, which would raise
        shell.driver.read(0, None, 0)
        await asyncio.sleep(0)
    assert len(tries) <= 2
    assert shell.core.ticks == 0
    await until(lambda: len(tries) >= 3)
    assert all(later - earlier >= DISK_FULL_RETRY_US for earlier, later in pairwise(tries))
    assert shell.world.trace.count("read") > 0


async def test_a_short_sync_needs_no_thread() -> None:
    shell = Shell(sync_inline=True)
    shell.driver.start()
    shell.order(Ready(writes=[WRITE], number=1), Ready(writes=[WRITE], number=2))
    await asyncio.sleep(0)
    assert shell.core.done == [1, 2]
    assert shell.world.syncs == 2
    shell.driver.stop()


async def test_a_protocol_violation_affects_only_the_peers_connection() -> None:
    """Rule 38: earlier messages take effect, and the next message is processed normally."""
    shell = Shell()

    def senseless(_peer: str, _said: Any, _now: int) -> None:
        shell.core.orders.append(Ready(committed=[(0, 7)]))
        raise ProtocolViolation("two leaders in one term")

    shell.core.receive = shell.core.receive_beat = senseless  # type: ignore[method-assign]
    for hear, said in ((shell.driver.messages, []), (shell.driver.beat, BEAT)):
        shell.world.trace.clear()
        with pytest.raises(ProtocolViolation):
            hear("n2", said)  # type: ignore[operator]
        await until(lambda: len(shell.world.trace) >= 2)
        assert shell.world.trace == ["pump", "committed 7, told 7"]


async def test_a_violated_invariant_ends_the_process() -> None:
    """The fake does not exit, so the error propagates."""
    shell = Shell()
    found: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: found.append(context))

    def write(writes: list[PartitionWrite]) -> None:
        raise Corrupt("record 7 fails its CRC")

    shell.world.write = write  # type: ignore[method-assign]
    shell.order(full_ready())
    await until(lambda: bool(found))
    shell.driver.messages("n2", [])  # the failed core receives no more input
    assert shell.world.trace == ["pump", "send n2", "broken: record 7 fails its CRC"]
    assert len(found) == 1

    other = Shell()
    with pytest.raises(AssertionError):
        other.driver.messages("n2", [])
    assert other.world.trace == ["broken: two leaders in term 4 of partition 0"]


@pytest.mark.parametrize("name", ["changes", "committed", "reads", "beats"])
async def test_an_exception_stops_the_driver_before_anything_is_sent(shell: Shell, name: str) -> None:
    """Half of a Ready was executed. No later iteration may confirm what this one dropped (rules 31, 32)."""
    quiet(asyncio.get_running_loop())
    shell.world.raises = {name: OSError(32, "Broken pipe"), "broken": OSError(32, "Broken pipe")}
    shell.order(full_ready(), Ready(committed=[(0, 10)]))
    await until(lambda: any("broken" in words for words in shell.world.trace))
    told = list(shell.world.trace)
    shell.driver.schedule()
    shell.driver.messages("n2", [])
    shell.driver.connected("n2")
    for _ in range(5):
        await asyncio.sleep(0)
    assert shell.world.trace == told
    assert told[-1] == "broken: [Errno 32] Broken pipe"
    assert "committed 10, told 10" not in told


@pytest.mark.parametrize("sync_inline", [False, True])
async def test_a_failed_sync_stops_the_driver_even_if_reporting_it_fails(sync_inline: bool) -> None:
    """Rule 16 with a broken standard error. Guards against only the sync thread ending."""
    shell = Shell(sync_inline=sync_inline)
    quiet(asyncio.get_running_loop())
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(threading, "excepthook", lambda _: None)
        shell.driver.start()
        shell.world.sync_error = OSError(5, "Input/output error")
        shell.world.raises = {"sync_failed": OSError(32, "Broken pipe")}
        shell.order(Ready(writes=[WRITE], number=1))
        await until(lambda: any("sync failed" in words for words in shell.world.trace))
        told = list(shell.world.trace)
        shell.order(Ready(writes=[WRITE], number=2, beats={"n2": BEAT}))
        for _ in range(5):
            await asyncio.sleep(0)
        assert shell.world.trace == told
        assert shell.core.done == []
        shell.driver.stop()


async def test_metrics_are_recorded_after_the_outcomes_are_applied(shell: Shell) -> None:
    quiet(asyncio.get_running_loop())
    shell.world.raises = {"synced": RuntimeError("no more memory for counters")}
    shell.order(full_ready())
    await until(lambda: shell.core.done == [1])
    assert shell.world.trace.count("committed 9, told 9") == 1


def quiet(loop: asyncio.AbstractEventLoop) -> None:
    """Silence the loop's report of a replica exception, which would end the process of a real node."""
    loop.set_exception_handler(lambda *_: None)


async def test_time_passes_at_the_deadline(shell: Shell) -> None:
    shell.core.deadline = clock() + 2000
    shell.driver.schedule()
    await until(lambda: shell.core.ticks == 1)
    shell.core.deadline = clock() + 2000
    shell.driver.schedule()  # earlier than the current timer, which is rescheduled
    await until(lambda: shell.core.ticks == 2)
