"""Each change of a batch is made exactly once, wherever the batch fails and however its events return.

This enumerates all short sequences of events. The type of an event says what it does to the timer `x`:

| type | the append |
|---|---|
| `c`, `C` | cancels it, without or with an event |
| `s`, `S` | sets it, without or with an event |
| `m` | cancels it and sets `y`, without an event |
| `n` | none |
"""

import asyncio
from contextlib import suppress
from contextvars import Context
from datetime import timedelta
from itertools import product

import pytest

from allsource import open_repository
from allsource.common.appending.causes import HandlerCall
from allsource.common.appending.outputs import batch_handler
from allsource.storage.model.events import NewEvent
from allsource.storage.model.timers import Timer
from tests.support.deliveries import CLOSE, NOTE, OPEN, Crash, Handler, cuts_of, describe, events_of
from tests.support.samples import sample

pytestmark = pytest.mark.long

PARTITIONS = pytest.mark.parametrize("partition", [0, None], ids=["one partition", "ordered"])


class Group(Handler):
    """Has a model in which a change takes effect when its append first returns."""

    def __init__(self, store, partition):
        super().__init__(store, "")
        self.partition, self.fails_at = partition, None
        self.made, self.expected, self.trace = set(), {}, []

    async def handle(self, events):
        (event,) = events
        if event.position == self.fails_at:
            raise Crash
        outputs = [self.event_for(event, "Out")] if event.type in "CS" else []
        names = {"s": "x", "S": "x", "m": "y"}.get(event.type, "")
        timers = [Timer(name, timedelta(1), self.event_for(event, "Due")) for name in names]
        cancelled = ["x"] if event.type in "cCm" else []
        if timers or cancelled:
            await self.store.append(self.stream, outputs, timers=timers, cancel_timers=cancelled)
        if event not in self.made:
            self.made.add(event)
            self.expected = {name: self.expected[name] for name in self.expected.keys() - cancelled}
            self.expected.update(dict.fromkeys(names, event.version))

    async def gets(self, batches, *, is_parked=False, fails_at=None):
        """Deliver these batches, up to the event at the position `fails_at`, and compare with the model."""
        self.trace.append((*describe(batches), "parked" * is_parked, fails_at))
        self.is_parked, self.fails_at = is_parked, fails_at
        self.positions = {0: batches[0][0].position - 1}
        with suppress(Crash):
            await self.deliver(batches)
        pending = {each.name: int(each.event.data) for each in await self.store.timers(self.stream)}
        assert pending == self.expected, self.trace

    async def let_another_writer_set(self):
        number = 100 + len(self.trace)
        await self.store.append(
            self.stream, [], timers=[Timer("x", timedelta(1), NewEvent.json("D", number))]
        )
        self.expected["x"] = number
        self.trace.append("other")


def singly(events):
    return [[each] for each in events]


def usual(events, fails_at):
    """The ways in which the events return after a failure. Each is a list of arguments for `Group.gets`."""
    yield [([events], False, None)]
    yield [(singly(events), True, None)]
    if rest := events[fails_at - 1 :]:  # the event fails singly too, and is parked with those after it
        yield [(singly(events), False, fails_at), (singly(rest), True, None)]
    yield [(singly(events), False, None)]


def with_resets(events, fails_at):
    """Those, other batches, and single events that are interrupted. A reset follows each."""
    others = [[(cut, False, None)] for cut in cuts_of(events) if 1 < len(cut) < len(events)]
    interrupted = [[(singly(events), False, stop)] for stop in range(2, len(events) + 1)]
    for steps in [*usual(events, fails_at), *others, *interrupted]:
        yield [*steps, (singly(events), False, None)]


async def check_all(store, length, redeliveries, partition=0, *, has_other=True):
    """Let each batch of this length fail before each later event, or after the last."""
    wrong = []
    cases = product(product("cCsSmn", repeat=length), range(2, length + 2))
    for types, fails_at in sample(cases, one_in=1 if length < 3 else 6):
        events = events_of(types)
        for steps in redeliveries(events, fails_at):
            group = Group(store, partition)
            try:
                await group.gets([events], fails_at=fails_at)
                for batches, is_parked, stop in steps:
                    if has_other:
                        await group.let_another_writer_set()
                    await group.gets(batches, is_parked=is_parked, fails_at=stop)
            except AssertionError:
                wrong.append(str(group.trace))
    assert not wrong, "\n".join([f"{len(wrong)} cases, such as", *wrong[:25]])


@pytest.fixture
async def store():
    async with open_repository("memory://") as store:
        yield store


@PARTITIONS
@pytest.mark.parametrize("has_other", [False, True], ids=["alone", "another writer"])
@pytest.mark.parametrize("length", [2, pytest.param(3, marks=pytest.mark.slow)])
async def test_each_change_is_made_once_also_after_a_reset(store, length, partition, has_other):
    await check_all(store, length, with_resets, partition, has_other=has_other)


async def test_each_change_of_three_events_is_made_once(store):
    await check_all(store, 3, usual)


@PARTITIONS
@pytest.mark.parametrize("is_parked", [False, True], ids=["in order", "parked"])
@pytest.mark.parametrize("types", ["cc", "mc"])
async def test_an_event_claims_once_after_its_append_is_forgotten(store, partition, is_parked, types):
    group, events = Group(store, partition), events_of(types)
    await group.gets([events])
    await group.let_another_writer_set()
    await group.gets([events[:1]], is_parked=is_parked)
    for number in range(256):
        await store.append(group.stream, [], cancel_timers=[f"other-{number}"])
    await group.gets(singly(events), is_parked=is_parked)


async def test_a_retry_may_change_its_streams_in_another_order(store):
    handlers, events = [Handler(store, "") for _ in range(2)], events_of(CLOSE + OPEN)
    for order in (handlers, handlers[::-1]):
        with batch_handler(), HandlerCall("g", 0, events):
            for handler, event in product(order, events):
                await handler.handle([event])
        assert [await each.pending() for each in handlers] == [[2], [2]]


async def test_a_retry_may_leave_out_erased_events(store):
    handler, events = Handler(store, ""), events_of(CLOSE + OPEN + CLOSE + OPEN + CLOSE)
    for handled in (events[:4], events[2:]):
        with batch_handler(), HandlerCall("g", 0, events):
            for event in handled:
                await handler.handle([event])
    assert await handler.pending() == []


class Restarting(Handler):
    """Cancels the timer in an append of its own before it sets it."""

    async def handle(self, events):
        if events[0].type == OPEN:
            await super().handle([events[0]._replace(type=CLOSE)])
        await super().handle(events)


@pytest.mark.parametrize("fails_singly", [False, True])
async def test_a_failure_between_two_changes_for_one_event_loses_neither(store, fails_singly):
    for cut in cuts_of(events := events_of(NOTE + OPEN)):
        handler = Restarting(store, "")
        for batches in [[events], singly(events)][: 1 + fails_singly]:
            handler.appends_left = 1
            with pytest.raises(Crash):
                await handler.deliver(batches)
        await store.append(handler.stream, [], timers=[Timer("t", timedelta(1), NewEvent.json("D", 99))])
        handler.appends_left = -1
        await handler.deliver(cut)
        assert await handler.pending() == [2], describe(cut)


async def test_a_repeated_cancellation_that_finds_no_timer_does_not_renew_the_next(store):
    handler, events = Handler(store, ""), events_of(CLOSE + CLOSE + OPEN)
    await handler.deliver(singly(events))
    await store.append(handler.stream, [], cancel_timers=["t"])
    with batch_handler(), HandlerCall("g", 0, events):
        await handler.handle(events[:1])
        other = store.append(handler.stream, [], timers=[Timer("t", timedelta(1), NewEvent.json("D", 99))])
        await asyncio.create_task(other, context=Context())
        await handler.handle(events[1:2])
    assert await handler.pending() == [99]


@PARTITIONS
async def test_a_longer_batch_that_finds_no_timer_does_not_cover_its_new_events(store, partition):
    group, events = Group(store, partition), events_of("cc")
    await group.gets([events[:1]])
    await group.gets([events], fails_at=2)
    await group.let_another_writer_set()
    await group.gets(singly(events))


@PARTITIONS
async def test_a_stored_cancellation_that_finds_no_timer_shows_where_its_batch_failed(store, partition):
    group, events = Group(store, partition), events_of("Cs")
    await group.gets([events], fails_at=2)
    await group.gets([events[:1]])
    await group.let_another_writer_set()
    await group.gets([events[1:]])
