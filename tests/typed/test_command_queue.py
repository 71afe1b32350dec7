"""The commands of one process on one stream wait for each other, as long as that helps."""

import asyncio
import threading
from collections import OrderedDict
from concurrent.futures import ThreadPoolExecutor

import pytest

from allsource import BlockingRepository, Match, Unavailable, open_repository
from allsource.typed import Aggregate, BlockingAggregate, BlockingTyped, Decision, Typed, command_queue
from tests.support.snapshots import Sum
from tests.typed.orders import OrderPaid, order_types
from tests.waiting import DEADLINE_S, until


@pytest.fixture(autouse=True)
def no_queue_is_left(monkeypatch):
    monkeypatch.setattr(command_queue, "HELD_MAX_S", DEADLINE_S)
    monkeypatch.setattr(command_queue, "CONTENDED_S", DEADLINE_S)
    monkeypatch.setattr(command_queue, "_contended_until", OrderedDict())
    before = set(command_queue._queues)
    yield
    assert set(command_queue._queues) <= before


@pytest.fixture
async def sums():
    async with open_repository("memory://") as store:
        yield Aggregate(Typed(store, order_types()), Sum, Sum.after)


def pay(state):
    return OrderPaid(1)


async def test_a_burst_decides_each_command_once_and_in_order(base):
    decided = []

    def command(number):
        sums = Aggregate(Typed(base, order_types()), Sum, Sum.after)  # as in a request's dependency
        return sums.update("s", lambda _: decided.append(number) or OrderPaid(1), attempts=1)

    await asyncio.gather(*map(command, range(40)))
    assert decided == list(range(40))


async def test_updates_by_a_query_wait_too(base):
    orders, query = Typed(base, order_types()), Match(types=["OrderPaid"])
    await asyncio.gather(*[orders.update("{t}s", query, pay, attempts=1) for _ in range(10)])
    assert len(await orders.read_stream("{t}s")) == 10


async def test_updates_that_do_not_conflict_decide_side_by_side(base):
    orders, all_decide = Typed(base, order_types()), asyncio.Barrier(10)

    def register(name):
        async def decide(taken):
            await all_decide.wait()
            return Decision(OrderPaid(1), labels=[name])

        return orders.update("{t}s", Match([name]), decide, attempts=1)

    async with asyncio.timeout(DEADLINE_S / 2):
        await asyncio.gather(*map(register, "abcdefghij"))


async def test_a_conflict_delays_only_the_updates_that_share_a_match(base):
    orders, courses, students = Typed(base, order_types()), "abc", 3
    all_decide, all_courses_decide = asyncio.Barrier(len(courses) * students), asyncio.Barrier(len(courses))

    def enrol(course, student):
        async def decide(taken):
            await (all_courses_decide if taken else all_decide).wait()
            return Decision(OrderPaid(len(taken)), labels=[course, student])

        return orders.update("{t}s", [Match([student]), Match([course])], decide, attempts=1)

    async with asyncio.timeout(DEADLINE_S / 2):
        await asyncio.gather(*[enrol(each, f"{each}{n}") for each in courses for n in range(students)])
    assert [value.amount for value, _ in await orders.read_stream("{t}s")] == [0, 0, 0, 1, 1, 1, 2, 2, 2]


async def test_updates_that_conflict_without_a_common_match_cause_each_other_no_failure(base):
    orders, names = Typed(base, order_types()), list("abcdef")

    async def decide(taken):
        await asyncio.sleep(0)
        return Decision(OrderPaid(len(taken)), labels=names)

    await asyncio.gather(*[orders.update("{t}s", Match([name]), decide, attempts=1) for name in names])
    assert [value.amount for value, _ in await orders.read_stream("{t}s")] == list(range(len(names)))


async def test_updates_whose_queries_overlap_cause_each_other_no_failure(base):
    orders = Typed(base, order_types())

    async def enrol(student):
        def decide(taken):
            return Decision(OrderPaid(len(taken)), labels=["course", student])

        for _ in range(3):
            await orders.update("{t}s", [Match(["course"]), Match([student])], decide, attempts=1)

    await asyncio.gather(*map(enrol, "abcdef"))
    assert [value.amount for value, _ in await orders.read_stream("{t}s")] == list(range(18))


async def conflict(orders, query, label):
    """Run an update that is overtaken once."""
    rivals = [OrderPaid(0)]

    async def decide(_):
        if rivals:
            await orders.append("{t}rival", rivals.pop(), labels=[label])
        return Decision(OrderPaid(0), labels=[label])

    await orders.update("{t}s", query, decide)


@pytest.mark.parametrize("stream", ["{{t}}s", "{{t}}{}"], ids=["one stream", "a stream each"])
async def test_updates_of_an_item_that_has_just_conflicted_decide_once(base, stream):
    orders, seen = Typed(base, order_types()), []

    async def enrol(student):
        async def decide(taken):
            seen.append(len(taken))
            await asyncio.sleep(0)
            return Decision(OrderPaid(1), labels=["course", student])

        for _ in range(3):
            await orders.update(stream.format(student), [Match(["course"]), Match([student])], decide)

    await conflict(orders, Match(["course"]), "course")
    await asyncio.gather(*map(enrol, "abcd"))
    assert seen == list(range(2, 14))


@pytest.mark.parametrize("why", ["it was only read", "the conflict is old"])
async def test_updates_that_share_an_item_decide_side_by_side_after_a_conflict(base, monkeypatch, why):
    orders, all_decide = Typed(base, order_types()), asyncio.Barrier(3)
    if why == "the conflict is old":
        monkeypatch.setattr(command_queue, "CONTENDED_S", 0)
    await conflict(orders, [Match(["rules"]), Match(["z"])], "z" if why == "it was only read" else "rules")

    async def decide(_):
        await all_decide.wait()

    async with asyncio.timeout(DEADLINE_S / 2):
        await asyncio.gather(*[orders.update("{t}s", Match(["rules"]), decide) for _ in range(3)])


@pytest.mark.parametrize("outcome", ["nothing", "a refusal"])
async def test_updates_stop_waiting_for_an_item_after_one_that_does_not_write_it(base, outcome):
    orders, all_decide, decisions = Typed(base, order_types()), asyncio.Barrier(3), []
    await conflict(orders, Match(["course"]), "course")

    async def decide(_):
        decisions.append(1)
        await (all_decide.wait() if len(decisions) > 1 else asyncio.sleep(0))
        if outcome == "a refusal":
            raise LookupError

    async with asyncio.timeout(DEADLINE_S / 2):
        updates = [orders.update("{t}s", Match(["course"]), decide) for _ in range(4)]
        await asyncio.gather(*updates, return_exceptions=True)
    assert len(decisions) == 4


def test_old_conflicts_are_forgotten(monkeypatch):
    monkeypatch.setattr(command_queue, "CONTENDED_S", 0)
    for key in range(10):
        command_queue.note_conflict(key)
    assert list(command_queue._contended_until) == [9]


def test_blocking_updates_decide_in_their_own_threads_and_cause_each_other_no_failure():
    with BlockingRepository("memory://") as store, ThreadPoolExecutor(4) as threads:
        orders, all_decide = BlockingTyped(store, order_types()), threading.Barrier(4)
        orders.append("{t}s", OrderPaid(0))

        def decide(paid):
            if len(paid) == 1:
                all_decide.wait(DEADLINE_S)
            return OrderPaid(len(paid))

        list(threads.map(lambda _: orders.update("{t}s", Match(), decide, attempts=1), range(4)))
        assert [value.amount for value, _ in orders.read_stream("{t}s")] == list(range(5))


def test_threads_wait_too():
    with BlockingRepository("memory://") as store, ThreadPoolExecutor(8) as threads:
        begin = threading.Barrier(8)

        def commands(_):
            sums = BlockingAggregate(store, order_types(), Sum, Sum.after)
            begin.wait(DEADLINE_S)
            return [sums.update("s", pay, attempts=1).streams[0].last_version for _ in range(5)]

        assert sorted(each for some in threads.map(commands, range(8)) for each in some) == [*range(1, 41)]


async def held(sums, outcome):
    """A command that is deciding, until the future has its result."""
    has_begun = asyncio.Event()
    task = asyncio.create_task(sums.update("s", lambda _: has_begun.set() or outcome))
    await has_begun.wait()
    return task


async def test_another_stream_does_not_wait(sums):
    first = await held(sums, outcome := asyncio.Future())
    await sums.update("other", pay)
    assert not first.done()
    outcome.set_result(None)
    await first


@pytest.mark.parametrize("cancelled", [0, 1, 2])
async def test_a_cancelled_command_lets_the_others_run(sums, cancelled):
    tasks = [await held(sums, outcome := asyncio.Future())]
    tasks += [asyncio.create_task(sums.update("s", pay, attempts=1)) for _ in range(3)]
    await asyncio.sleep(0)
    if cancelled:
        outcome.set_result(None)
        await asyncio.sleep(0)  # the first waiter has its turn now, but has not begun
    tasks.pop(cancelled).cancel()
    await asyncio.gather(*tasks)
    assert (await sums.load("s")).version == (2 if cancelled else 3)


async def test_a_command_that_hangs_stalls_no_other(sums, monkeypatch):
    monkeypatch.setattr(command_queue, "HELD_MAX_S", 0.01)
    first = await held(sums, outcome := asyncio.Future())
    await asyncio.gather(*[sums.update("s", pay) for _ in range(3)])
    outcome.set_result(None)
    assert (await first, (await sums.load("s")).version) == (None, 3)


async def test_commands_do_not_time_out_one_after_the_other(sums):
    first, deciding, rest = await held(sums, outcome := asyncio.Future()), [], asyncio.Future()
    others = [asyncio.create_task(sums.update("s", lambda _: deciding.append(1) or rest)) for _ in range(3)]
    await asyncio.sleep(0)
    outcome.set_exception(Unavailable("the partition has no leader"))
    with pytest.raises(Unavailable):
        await first
    await until(lambda: len(deciding) == 3)
    rest.set_result(None)
    await asyncio.gather(*others)
