"""The timeouts of an HTTP connection, in virtual time."""

import asyncio

import pytest

from allsource.cluster.transport.accept_budget import AcceptBudget
from allsource.node.http.timeouts import Phase, Timeouts, TimeoutWatch
from tests.waiting import until

P = Timeouts(head_s=10, idle_s=75, window_s=5, bytes_per_s=1000, closing_s=3)


@pytest.mark.parametrize(("phase", "seconds"), [(Phase.HEAD, 10), (Phase.IDLE, 75), (Phase.CLOSING, 3)])
def test_some_phases_time_out_however_much_data_arrives(phase: Phase, seconds: float) -> None:
    watch = TimeoutWatch(P, 0)
    watch.enter(phase, 100)
    watch.moved(1 << 30)
    assert not watch.is_overdue(100 + seconds)
    assert watch.is_overdue(100.1 + seconds)


def test_a_client_that_waits_for_the_server_never_times_out() -> None:
    watch = TimeoutWatch(P, 0)
    watch.enter(Phase.WORKING, 0)
    assert not watch.is_overdue(1e9)


@pytest.mark.parametrize("phase", [Phase.BODY, Phase.ANSWER])
def test_bodies_and_responses_must_progress_in_each_window(phase: Phase) -> None:
    watch = TimeoutWatch(P, 0)
    watch.enter(phase, 0)
    for second in range(1, 100):
        watch.moved(1001)
        assert not watch.is_overdue(second)
    dropped = [second for second in range(100, 120) if watch.is_overdue(second)]
    assert dropped[0] <= 100 + 2 * P.window_s


def test_a_burst_does_not_count_for_later_windows() -> None:
    watch = TimeoutWatch(P, 0)
    watch.enter(Phase.BODY, 0)
    watch.moved(1 << 30)
    assert not watch.is_overdue(5)
    assert watch.is_overdue(10)


async def test_each_loop_iteration_has_a_budget_and_the_rest_waits_in_order() -> None:
    """Measured in loop iterations, not in time."""
    ration, turns, done = AcceptBudget(4, asyncio.get_running_loop()), [0], list[tuple[int, int]]()

    def each_turn() -> None:
        turns[0] += 1
        asyncio.get_running_loop().call_soon(each_turn)

    each_turn()
    for number in range(20):
        ration.call(1, lambda number=number: done.append((number, turns[0])))  # type: ignore[misc]
    assert len(done) == 4
    assert not ration.take(1), "others wait"
    await until(lambda: len(done) == 20)
    assert [number for number, _ in done] == list(range(20))
    spread = [turn for _, turn in done]
    assert max(spread.count(turn) for turn in spread) == 4


async def test_work_larger_than_the_budget_gets_its_own_loop_iteration() -> None:
    ration, running, most = AcceptBudget(10, asyncio.get_running_loop()), [0], [0]

    async def work() -> None:
        await ration.turn(1000)
        running[0] += 1
        most[0] = max(most[0], running[0])
        await asyncio.sleep(0)
        running[0] -= 1

    await asyncio.gather(*[work() for _ in range(10)])
    assert most[0] <= 2  # the next one starts in the loop iteration in which the previous one ends


async def test_a_cancelled_waiter_passes_its_slot_to_the_next() -> None:
    loop = asyncio.get_running_loop()
    ration, turns = AcceptBudget(1, loop), 0
    await ration.turn(1)
    given_up = [ration.turn(1) for _ in range(100)]
    mine = ration.turn(1)
    for one in given_up:
        one.cancel()
    while not mine.done():
        await asyncio.sleep(0)
        turns += 1
    assert turns <= 2
    assert not ration.take(1), "and it has its cost"
