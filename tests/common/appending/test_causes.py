"""A handler's timers end as if each event had been handled once, however its events are delivered again.

An event opens a timer, closes it, or is a note. Every sequence of them is delivered twice: the first
delivery ends at any append, and the second has other batches.
"""

import asyncio
import random
from contextlib import suppress
from datetime import timedelta
from itertools import product
from uuid import UUID

import pytest

from allsource import open_repository
from allsource.common.appending import causes
from allsource.common.appending.causes import HandlerCall
from allsource.common.appending.outputs import batch_handler
from allsource.storage.model.answers import StreamAppend
from allsource.storage.model.events import Event, NewEvent
from allsource.storage.model.timers import Timer
from tests.support.deliveries import CLOSE, NOTE, OPEN, Crash, Handler, cuts_of, describe, events_of
from tests.support.samples import sample

pytestmark = pytest.mark.long

SEEDS = 1500


def pending_after(events, before=()):
    changes = [each for each in events if each.type != NOTE]
    return [each.position for each in changes[-1:] if each.type == OPEN] if changes else list(before)


def scenarios():
    return sample(every_scenario(), one_in=10)


def every_scenario():
    """The events, the first delivery, and the second one."""
    for types in [*product((OPEN, CLOSE, NOTE), repeat=3), "OCOC", "COCO"]:
        events = events_of(types)
        for length in range(1, len(events) + 1):
            for first, second in product(cuts_of(events[:length]), cuts_of(events)):
                yield events, first, second


def looks_failed(batch):
    """Whether its last change alone looks like a call that has failed after an earlier cancellation."""
    changes = [each.type for each in batch if each.type != NOTE]
    return changes[-1:] == [CLOSE] and CLOSE in changes[:-1]


@pytest.fixture
async def store():
    async with open_repository("memory://") as store:
        yield store


OUTPUTS = pytest.mark.parametrize("outputs", ["", OPEN, CLOSE, OPEN + CLOSE + NOTE], ids="[{}]".format)


@OUTPUTS
async def test_a_delivery_that_ends_at_any_append_is_completed(store, outputs):
    for events, first, second in scenarios():
        for appends in range(1, len(first[-1]) + 1):
            handler = Handler(store, outputs)
            await handler.deliver(first[:-1])
            handler.appends_left = appends
            with suppress(Crash):
                await handler.deliver(first[-1:])
            handler.appends_left = -1
            await handler.deliver(second)
            assert await handler.pending() == pending_after(events), (describe(first, second), appends)


@pytest.mark.parametrize(
    ("outputs", "has_stable_ids"),
    [("", True), ("", False), (OPEN, True), (CLOSE, True), (NOTE, True), (OPEN + CLOSE + NOTE, True)],
)
async def test_the_last_change_of_each_batch_is_enough(store, outputs, has_stable_ids):
    for events, first, second in scenarios():
        handler = Handler(store, outputs, nets=True, has_stable_ids=has_stable_ids)
        await handler.deliver(first + second)
        assert await handler.pending() == pending_after(events), describe(first, second)


@pytest.mark.parametrize("is_batch", [False, True], ids=["single", "batch"])
@pytest.mark.parametrize("has_stable_ids", [False, True], ids=["random ids", "derived ids"])
async def test_a_replay_of_single_events_ends_with_the_same_timer(store, is_batch, has_stable_ids):
    for types, length in product(product((OPEN, CLOSE), repeat=5), range(1, 6)):
        handler = Handler(store, "", is_batch=is_batch, has_stable_ids=has_stable_ids)
        singly = [[each] for each in events_of(types)]
        await handler.deliver(singly[:length] + singly)
        assert await handler.pending() == pending_after(events_of(types)), (types, length)


@pytest.mark.parametrize("nets", [False, True], ids=["each change", "last change"])
@pytest.mark.parametrize("outputs", ["", OPEN, CLOSE, NOTE, OPEN + CLOSE + NOTE], ids="[{}]".format)
async def test_a_repeated_change_leaves_the_timer_of_another_writer(store, outputs, nets):
    for events, first, second in scenarios():
        if nets and any(map(looks_failed, first)):
            continue
        handler = Handler(store, outputs, nets)
        await handler.deliver(first)
        other = Timer("t", timedelta(1), NewEvent.json("Due", 99))
        await store.append(handler.stream, [], timers=[other])
        await handler.deliver(second)
        expected = pending_after(events[first[-1][-1].position :], [99])
        assert await handler.pending() == expected, describe(first, second)


@pytest.mark.parametrize("outputs", ["", OPEN, CLOSE, NOTE], ids="[{}]".format)
async def test_the_last_change_of_a_batch_revives_no_cancelled_timer(store, outputs):
    for events, first, second in scenarios():
        handler = Handler(store, outputs, nets=True)
        await handler.deliver(first)
        await store.append(handler.stream, [], cancel_timers=["t"])
        await handler.deliver(second)
        assert await handler.pending() == pending_after(events[first[-1][-1].position :]), describe(
            first, second
        )


async def test_a_call_that_continues_changes_the_timer_of_another_writer(store):
    handler, events = Handler(store, ""), events_of(OPEN + CLOSE)
    other = Timer("t", timedelta(1), NewEvent.json("Due", 99))
    is_opened = asyncio.Event()

    async def replace():
        await is_opened.wait()
        await store.append(handler.stream, [], timers=[other])

    writer = asyncio.create_task(replace())
    with batch_handler(), HandlerCall("g", 0, events):
        await handler.handle(events[:1])
        is_opened.set()
        await writer
        await handler.handle(events[1:])
    assert await handler.pending() == []


@pytest.mark.parametrize("has_other", [False, True])
async def test_the_replay_of_a_failed_batch_repeats_none_of_its_changes(store, has_other):
    for types in product((OPEN, CLOSE, NOTE), repeat=3):
        handler, events = Handler(store, ""), events_of(types)
        await handler.deliver([events])
        if has_other:
            await store.append(
                handler.stream, [], timers=[Timer("t", timedelta(1), NewEvent.json("D", 99))]
            )
        before, handler.is_parked = await handler.pending(), True
        await handler.deliver([[each] for each in events])
        assert await handler.pending() == before, types


async def test_concurrency_repeats_no_cancellation_of_a_batch(store):
    handler, events = Handler(store, ""), events_of(CLOSE + CLOSE)
    await handler.deliver([events])
    await store.append(handler.stream, [], timers=[Timer("t", timedelta(1), NewEvent.json("Due", 99))])
    handler.is_batch = handler.is_in_order = False
    await handler.deliver([events[1:], events[:1]])
    assert await handler.pending() == [99]


@pytest.mark.parametrize(("outputs", "nets"), [("", False), (OPEN, False), (CLOSE, False), ("", True)])
async def test_a_fired_timer_is_not_set_again_and_rejects_only_later_cancellations(store, outputs, nets):
    for events, first, second in scenarios():
        handler = Handler(store, outputs, nets)
        await handler.deliver(first)
        if (fired := await handler.fire()) is None:
            continue
        await handler.deliver(second)
        assert await handler.pending() == pending_after(events[fired:]), describe(first, second)
        later = "".join(each.type for each in events[fired:]).partition(OPEN)[0]
        closing = {fired + at for at, type_ in enumerate(later, 1) if type_ == CLOSE}
        if nets:  # a batch omits the timers that it would cancel again
            assert all(position > fired for position in handler.too_late), describe(first, second)
        else:
            assert handler.too_late == closing, describe(first, second)


@pytest.mark.parametrize("outputs", ["", OPEN], ids="[{}]".format)
@pytest.mark.parametrize("is_batch", [False, True], ids=["single", "batch"])
@pytest.mark.parametrize("is_in_order", [False, True], ids=["concurrent", "in order"])
async def test_a_consumer_without_rows_ends_with_the_same_timer(store, is_in_order, is_batch, outputs):
    """As after an import, an upgrade, or a change to an ordered group."""
    for types, length in product(product((OPEN, CLOSE), repeat=4), range(1, 5)):
        handler = Handler(store, outputs, is_batch=is_batch)
        handler.is_in_order, singly = is_in_order, [[each] for each in events_of(types)]
        await handler.deliver(singly[:length])
        handler.group = "other"
        await handler.deliver(singly + singly)
        assert await handler.pending() == pending_after(events_of(types)), (types, length)


async def test_a_batch_may_be_divided_retried_and_joined_again(store):
    for types in product((OPEN, CLOSE), repeat=3):
        events = events_of(types)
        for cut, last in product(cuts_of(events), cuts_of(events)):
            for done in range(1, len(cut) + 1):
                handler = Handler(store, "", nets=True)
                await handler.deliver([events, *cut[:done], cut[done - 1], *last, last[-1]])
                assert await handler.pending() == pending_after(events), (describe(cut[:done], last), done)


async def test_a_shorter_batch_leaves_no_timer_after_another_writer_has_cancelled_the_last(store):
    for cut in cuts_of(events := events_of(OPEN * 3)):
        handler = Handler(store, "", nets=True)
        await handler.deliver([events])
        await store.append(handler.stream, [], cancel_timers=["t"])
        await handler.deliver(cut)
        assert await handler.pending() == [], describe(cut)


@pytest.mark.parametrize("partition", [0, None], ids=["one partition", "ordered"])
@pytest.mark.parametrize("has_other", [False, True])
async def test_a_reset_after_a_replay_of_parked_events_changes_nothing(store, partition, has_other):
    for types, is_parked in product(product((OPEN, CLOSE), repeat=3), product((False, True), repeat=3)):
        events = events_of(types)
        for cut in cuts_of(events):
            handler = Handler(store, "")
            handler.partition = partition
            for is_replay in (False, True):
                handler.is_parked = is_replay
                await handler.deliver(
                    [[each] for each in events if is_parked[each.version - 1] == is_replay]
                )
            if has_other:
                await store.append(
                    handler.stream, [], timers=[Timer("t", timedelta(1), NewEvent.json("D", 99))]
                )
            before, handler.is_parked = await handler.pending(), False
            await handler.deliver(cut)
            assert await handler.pending() == before, (describe(cut), is_parked)


async def test_a_cancellation_out_of_order_is_made_once(store):
    """As in the replay of a parked event."""
    handler, (first, second, third) = Handler(store, "", is_batch=False), events_of(CLOSE * 3)

    async def set_and_deliver(event, *, fires=False):
        await store.append(handler.stream, [], timers=[Timer("t", timedelta(1), NewEvent.json("Due", 99))])
        if fires:
            await handler.fire()
        await handler.deliver([[event]])
        return await handler.pending()

    await handler.deliver([[third]])
    handler.is_parked = True
    assert await set_and_deliver(second) == []
    assert await set_and_deliver(second) == await set_and_deliver(third) == [99]
    await set_and_deliver(first, fires=True)
    assert handler.too_late == {first.position}


async def test_a_cancellation_that_finds_no_timer_needs_no_room(store):
    streams, large = (
        [f"{{a}}{n}" for n in range(3)],
        Timer("large", timedelta(1), NewEvent.json("D", "x" * 200_000)),
    )
    for stream in streams:
        await store.append(stream, [], timers=[large])
    cancellations = [StreamAppend(stream, [], cancel_timers=["t"]) for stream in [*streams, "{a}9"]]
    with HandlerCall("g", 0, events_of(CLOSE)):
        await store.append_many(cancellations)
    await store.append("{a}9", [], timers=[large._replace(name="t")])
    with HandlerCall("g", 0, events_of(CLOSE)):
        await store.append("{a}9", [], cancel_timers=["t"])
    assert [each.name for each in await store.timers("{a}9")] == ["t"]


async def test_a_task_that_outlives_its_call_is_another_writer(store):
    handler, events, go = Handler(store, ""), events_of(CLOSE + CLOSE + OPEN), asyncio.Event()

    async def close_later():
        await go.wait()
        await handler.handle(events[:1])

    with HandlerCall("g", 0, events[:1]):
        task = asyncio.create_task(close_later())
    await handler.deliver([events[1:]])
    go.set()
    await task
    assert await handler.pending() == []


@pytest.mark.parametrize(("seconds", "pending"), [(1, [2]), (causes.AFTER_FAILURE_S, [])])
async def test_a_task_of_a_failed_call_does_not_undo_the_next_attempt(store, monkeypatch, seconds, pending):
    handler, events, go = Handler(store, ""), events_of(CLOSE + OPEN), asyncio.Event()

    async def close_later():
        await go.wait()
        await handler.handle(events[:1])

    monkeypatch.setattr(causes, "monotonic", lambda: 0)
    with suppress(Crash), batch_handler(), HandlerCall("g", 0, events):
        task = asyncio.create_task(close_later())
        raise Crash
    await handler.deliver([events[:1], events[1:]])
    monkeypatch.setattr(causes, "monotonic", lambda: seconds)
    go.set()
    await asyncio.gather(task, return_exceptions=True)
    assert await handler.pending() == pending


@pytest.mark.parametrize("partitions", [(0, None), (None, 0)], ids=["to ordered", "from ordered"])
@pytest.mark.parametrize(("outputs", "nets"), [("", False), (OPEN, False), ("", True)])
async def test_a_group_that_changes_its_order_knows_its_cancellations(store, partitions, outputs, nets):
    for (events, first, second), has_other in product(scenarios(), (False, not nets)):
        handler = Handler(store, outputs, nets)
        handler.partition = partitions[0]
        await handler.deliver(first)
        expected = pending_after(events)
        if has_other:
            await store.append(
                handler.stream, [], timers=[Timer("t", timedelta(1), NewEvent.json("D", 99))]
            )
            expected = pending_after(events[first[-1][-1].position :], [99])
        handler.partition = partitions[1]
        await handler.deliver(second)
        assert await handler.pending() == expected, (describe(first, second), has_other)


@pytest.mark.parametrize("partitions", [(0, None), (None, 0)], ids=["to ordered", "from ordered"])
async def test_a_longer_batch_after_a_change_of_order_keeps_the_timer(store, partitions):
    for types in product((OPEN, CLOSE, NOTE), repeat=3):
        events = events_of(types)
        for cut in cuts_of(events):
            handler = Handler(store, "")
            for handler.partition in partitions:
                await handler.deliver([events[:2]])
            await handler.deliver(cut)
            assert await handler.pending() == pending_after(events), describe(cut)


async def test_an_ordered_group_makes_the_cancellations_of_a_partition_that_was_behind(store):
    handler, (behind, ahead) = Handler(store, ""), events_of(CLOSE + CLOSE)
    handler.partition, ahead = 1, ahead._replace(partition=1)
    await handler.deliver([[ahead]])
    await store.append(handler.stream, [], timers=[Timer("t", timedelta(1), NewEvent.json("Due", 99))])
    handler.partition = None
    await handler.deliver([[behind, ahead]])
    assert await handler.pending() == []


def skewed_events(rng, skews):
    """Events of three partitions whose clocks differ, in the order in which they are appended."""
    offsets, positions = [rng.choice(skews) for _ in range(3)], [0, 0, 0]
    for number in range(1, rng.randint(3, 9)):
        partition = rng.randrange(3)
        positions[partition] += 1
        event = Event("in", number, 0, 0, 0, UUID(int=number).bytes, rng.choice("OOCCN"), b"", b"", 0)
        yield event._replace(
            partition=partition,
            position=positions[partition],
            timestamp_us=10 * number + offsets[partition],
        )


def by_time(events):
    return sorted(events, key=lambda each: (each.timestamp_us, each.partition, each.position))


class Deliveries:
    """Models what a group has got. Two events that it got in both orders may take effect in either."""

    def __init__(self):
        self.handled, self.seen, self.pairs = [], set(), set()
        self.has_other_timer = False

    def add(self, event):
        self.pairs.update((each, event) for each in (self.handled if event in self.seen else self.seen))
        self.has_other_timer &= event in self.seen or event.type == NOTE
        self.handled.append(event)
        self.seen.add(event)

    def outcomes(self):
        changes = {each for each in self.seen if each.type != NOTE}
        if self.has_other_timer or not changes:
            return [[99] if self.has_other_timer else []]
        last = [one for one in changes if all((each, one) in self.pairs for each in changes - {one})]
        return [[each.version] if each.type == OPEN else [] for each in last]


@pytest.mark.parametrize(("outputs", "nets"), [("", False), (OPEN, False), (CLOSE, False), ("", True)])
async def test_an_ordered_group_makes_each_change_once_whatever_the_clocks_say(store, outputs, nets):
    """Events arrive while the group works, its members are replaced, and another writer sets the timer.
    A member gets the events that are stored by then in the order of their timestamps. A handler that
    `nets` would omit the change of a late event, so its clocks agree."""
    for seed in sample(range(SEEDS), one_in=10):
        rng, handler, model = random.Random(seed), Handler(store, outputs, nets), Deliveries()
        handler.partition = None
        coming, stored, trace = list(skewed_events(rng, [0] if nets else [0, 25, 45])), [], []
        while coming or len(model.handled) < len(stored):
            choice = rng.random()
            if choice < 0.35 and coming:
                stored.append(coming.pop(0))
            elif 0.35 <= choice < 0.42 and not nets:
                await store.append(
                    handler.stream, [], timers=[Timer("t", timedelta(1), NewEvent.json("D", 99))]
                )
                model.has_other_timer, trace = True, [*trace, "other"]
            elif 0.42 <= choice < 0.6:
                del model.handled[rng.randint(0, len(model.handled)) :]
                handler.positions = {each.partition: each.position for each in model.handled}
            elif batch := by_time(set(stored) - set(model.handled))[: rng.randint(1, 4)]:
                await handler.deliver([batch])
                trace.append(" ".join(f"{each.type}{each.partition}@{each.timestamp_us}" for each in batch))
                for each in batch:
                    model.add(each)
        assert await handler.pending() in model.outcomes(), f"seed {seed}: {trace}"


class FailingGroup(Handler):
    """A group that parks, with a model in which a change takes effect when its append first returns. All
    events are of one stream. A `fault` ends the call before or after the event's append. An outage begins
    after the append, and lets further calls fail at once."""

    def __init__(self, store, outputs):
        super().__init__(store, outputs)
        self.faults, self.parked, self.made, self.expected, self.trace = {}, [], set(), [], []
        self.is_down = False

    async def handle(self, events):
        (event,) = events
        if self.is_down or (fault := self.faults.get(event)) == "before":
            raise Crash
        await super().handle(events)
        if event not in self.made:
            self.expected = pending_after(events, self.expected)
        self.made.add(event)
        self.trace.append(f"{event.type}{event.position}")
        if fault:
            self.is_down = fault == "outage"
            raise Crash

    async def succeeds(self, batch):
        self.trace.append([each.position for each in batch])
        with suppress(Crash):
            await self.deliver([batch])
            return True
        return False

    async def consume(self, batch):
        if batch and not self.parked and (await self.succeeds(batch) or await self.succeeds(batch)):
            return
        for event in batch:
            if self.parked or not await self.succeeds([event]):
                self.parked.append(event)
            self.positions[event.partition] = event.position

    async def replay(self):
        self.is_parked = True
        self.trace.append("replay")
        while self.parked and await self.succeeds(self.parked[:1]):
            del self.parked[0]
        self.is_parked = False

    async def reset(self, batches):
        self.parked, self.positions = [], {}
        self.trace.append("reset")
        for batch in batches:
            await self.consume(batch)

    async def let_another_writer_set(self):
        await self.store.append(self.stream, [], timers=[Timer("t", timedelta(1), NewEvent.json("D", 99))])
        self.expected = [99]
        self.trace.append("other")


@pytest.mark.parametrize("partition", [0, None], ids=["one partition", "ordered"])
@pytest.mark.parametrize("outputs", ["", OPEN, CLOSE], ids="[{}]".format)
async def test_each_change_is_made_once_after_failed_batches_replays_and_resets(store, outputs, partition):
    for seed in sample(range(SEEDS // 3), one_in=10):
        rng, group = random.Random(seed), FailingGroup(store, outputs)
        group.partition, events, stored = partition, events_of(rng.choices("OOCCN", k=8)), 0
        faults = [None] * 8 + ["before", "before", "after", "outage"]
        group.faults = {each: rng.choice(faults) for each in events}
        for step in rng.choices(["consume", "other", "replay", "reset"], [3, 2, 2, 1], k=10):
            if step == "other":
                await group.let_another_writer_set()
            elif step == "consume":
                batch = events[stored : stored + rng.randint(1, 4)]
                stored += len(batch)
                await group.consume(batch)
            elif stored:
                group.is_down = False
                group.faults.update({each: None for each in events[:stored] if rng.random() < 0.6})
                cut = rng.choice(list(cuts_of(events[:stored])))
                await (group.replay() if step == "replay" else group.reset(cut))
            assert await group.pending() == group.expected, f"seed {seed}: {group.trace}"


@pytest.mark.parametrize("partition", [0, None], ids=["one partition", "ordered"])
async def test_a_reset_completes_a_partial_replay_of_a_failed_batch(store, partition):
    events = events_of(CLOSE + OPEN + CLOSE + NOTE)
    for cut in cuts_of(events):
        group = FailingGroup(store, "")
        group.partition, group.faults = partition, dict.fromkeys(events[1:3], "before")
        await group.consume(events[:3])
        del group.faults[events[1]]
        await group.replay()
        assert await group.pending() == [2]
        group.faults.clear()
        await group.reset(cut)
        assert await group.pending() == [], describe(cut)
