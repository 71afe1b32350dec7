"""Each loop iteration's budget is shared fairly, and adds no delay when no one is waiting."""

from collections.abc import Callable

import pytest

from allsource.cluster.budgets.time_slices import (
    MEMORY_US,
    SHARED_US,
    YIELD_ITERATIONS,
    YIELD_MEMORY_US,
    YIELDING_US,
    TimeSlices,
    YieldingTimeSlices,
)

BUDGET_US = 100


class Loop:
    """An event loop that the test steps by hand, with a clock that advances with work."""

    def __init__(self) -> None:
        self.now = 0
        self.soon: list[Callable[[], None]] = []
        self.scheduler = TimeSlices(self.soon.append, lambda: self.now, BUDGET_US)
        self.done: list[str] = []

    def goes_round(self) -> list[str]:
        """Run one iteration, and return its steps."""
        callbacks, self.soon = self.soon[:], self.soon
        self.soon.clear()
        self.done.clear()
        for callback in callbacks:
            callback()
        return list(self.done)


class Work:
    """A worker with a number of steps of a fixed duration."""

    def __init__(self, loop: Loop, name: str, steps: int, cost_us: int) -> None:
        self.loop, self.name, self.steps, self.cost_us = loop, name, steps, cost_us

    def step(self) -> bool:
        self.loop.now += self.cost_us
        self.loop.done.append(self.name)
        self.steps -= 1
        return self.steps > 0


def test_work_within_the_budget_runs_immediately() -> None:
    loop = Loop()
    loop.scheduler.add(Work(loop, "a", 3, 10))
    loop.scheduler.add(Work(loop, "b", 1, 10))
    assert loop.done == ["a", "a", "a", "b"]
    assert loop.goes_round() == []
    assert not loop.soon, "an idle loop is left alone"


def test_work_beyond_the_budget_runs_in_later_iterations() -> None:
    loop = Loop()
    loop.scheduler.add(Work(loop, "a", 25, 10))
    assert len(loop.done) == 10
    assert len(loop.goes_round()) == 10
    assert len(loop.goes_round()) == 5
    assert loop.goes_round() == []


def test_work_added_to_an_exhausted_slice_waits_for_the_next() -> None:
    loop = Loop()
    loop.scheduler.add(Work(loop, "a", 1, BUDGET_US))
    loop.scheduler.add(Work(loop, "b", 1, 1))
    assert loop.done == ["a"]
    assert loop.goes_round() == ["b"]


def test_long_and_short_jobs_are_interleaved() -> None:
    loop = Loop()
    loop.scheduler.add(Work(loop, "much", 1000, 25))
    little = Work(loop, "little", 2, 25)
    loop.scheduler.add(little)
    loop.scheduler.add(little)  # a worker is added for each request
    assert loop.goes_round() == ["much", "little", "much", "little"]
    assert loop.goes_round() == ["much"] * 4


def test_one_large_step_uses_a_whole_slice() -> None:
    loop = Loop()
    loop.scheduler.add(Work(loop, "a", 3, 50 * BUDGET_US))
    assert [len(loop.goes_round()) for _ in range(3)] == [1, 1, 0]


def test_deferred_work_is_charged_to_the_budget() -> None:
    loop = Loop()
    work = Work(loop, "a", 10, 10)
    loop.scheduler.add(work)
    loop.goes_round()

    class Charging(Work):
        def step(self) -> bool:
            loop.scheduler.charge(40)
            return super().step()

    loop.scheduler.add(Charging(loop, "b", 10, 10))
    assert loop.done == ["b", "b"]


def test_work_that_causes_work_does_not_nest() -> None:
    loop = Loop()

    class Parent(Work):
        def step(self) -> bool:
            loop.scheduler.add(Work(loop, "child", 1, 1))
            return super().step()

    loop.scheduler.add(Parent(loop, "parent", 1, 1))
    assert loop.done == ["parent"]
    assert loop.goes_round() == ["child"]


def test_slices_are_shorter_while_users_compete() -> None:
    now, has_many_users, soon = [0], [False], []
    turns = TimeSlices(soon.append, lambda: now[0], 10 * SHARED_US, lambda: has_many_users[0])

    class Endless:
        def step(self) -> bool:
            now[0] += SHARED_US
            return True

    def next_turn_us() -> int:
        begun, callbacks = now[0], soon[:]
        soon.clear()
        for callback in callbacks:
            callback()
        return now[0] - begun

    turns.add(Endless())
    assert next_turn_us() == 10 * SHARED_US
    has_many_users[0] = True
    assert next_turn_us() == 0, "what has come to the loop meanwhile goes first"
    assert next_turn_us() == SHARED_US


def test_a_read_confirmed_between_two_slices_is_served_in_the_next() -> None:
    """Otherwise it waits for one time slice of a flood before the core is asked, and for another
    afterwards."""
    loop = Loop()
    loop.scheduler = TimeSlices(loop.soon.append, lambda: loop.now, BUDGET_US, lambda: True)
    loop.scheduler.add(Work(loop, "flood", 1000, BUDGET_US), "greedy")
    loop.goes_round()
    loop.goes_round()
    loop.scheduler.add(Work(loop, "request", 1, 1), "modest")
    loop.soon.append(lambda: loop.scheduler.add(Work(loop, "answer", 1, 1), "modest"))
    done = [step for _ in range(4) for step in loop.goes_round()]
    assert done == ["request", "flood", "answer", "flood"]


def test_a_busy_user_waits_for_the_next_slice_while_users_compete() -> None:
    """Otherwise reads that are confirmed together are served in order, a flood's page before another user's
    only read."""
    loop = Loop()
    loop.scheduler = TimeSlices(loop.soon.append, lambda: loop.now, BUDGET_US, lambda: True)
    loop.scheduler.add(Work(loop, "page", 1, BUDGET_US), "greedy")
    loop.scheduler.add(Work(loop, "page", 1, BUDGET_US), "greedy")
    while loop.soon:
        loop.goes_round()
    loop.scheduler.add(Work(loop, "page", 1, BUDGET_US), "greedy")
    loop.scheduler.add(Work(loop, "little", 1, 1), "modest")
    assert loop.done == ["little"]
    assert [step for _ in range(3) for step in loop.goes_round()] == ["page"]


@pytest.mark.parametrize(("user", "pause_us"), [("greedy", MEMORY_US + BUDGET_US + 1), ("", 0)])
def test_work_after_a_pause_or_for_several_users_is_not_deferred(user: str, pause_us: int) -> None:
    loop = Loop()
    loop.scheduler = TimeSlices(loop.soon.append, lambda: loop.now, BUDGET_US, lambda: True)
    for _ in range(2):
        loop.scheduler.add(Work(loop, "page", 1, BUDGET_US), user)
    while loop.soon:
        loop.goes_round()
    loop.now += pause_us
    loop.scheduler.add(Work(loop, "later", 1, BUDGET_US), user)
    assert loop.done == ["later"]


def yielding_backlog() -> Loop:
    """A loop with endless work that yields. Its full budget is ten steps."""
    loop = Loop()
    loop.scheduler = YieldingTimeSlices(loop.soon.append, lambda: loop.now, 10 * YIELDING_US)
    loop.scheduler.add(Work(loop, "page", 1_000_000, YIELDING_US))
    loop.scheduler.yield_to_others()
    return loop


def test_yielding_work_leaves_iterations_free_between_short_slices() -> None:
    loop = yielding_backlog()
    cycle = [0] * YIELD_ITERATIONS + [1]
    assert [len(loop.goes_round()) for _ in range(2 * len(cycle))] == 2 * cycle


@pytest.mark.parametrize(("others", "steps"), [(1, 1), (16, 4), (50, 10)])
def test_yielding_work_gets_a_share_of_the_time_up_to_its_budget(others: int, steps: int) -> None:
    loop = yielding_backlog()
    for _ in range(3):
        loop.now += others * YIELDING_US
        assert len(loop.goes_round()) == steps


def test_work_stops_yielding_when_nothing_asks_for_it() -> None:
    loop = yielding_backlog()
    loop.now += YIELD_MEMORY_US
    assert [len(loop.goes_round()) for _ in range(3)] == [10, 10, 10]
