"""The part of the repository contract about lookups, and retries that differ in metadata or labels."""

import asyncio
from datetime import timedelta
from functools import partial
from uuid import UUID, uuid4

import pytest

from allsource import (
    EventBatch,
    EventIdConflict,
    InvalidRequest,
    NewEvent,
    StreamAppend,
    Timer,
    WrongExpectedVersion,
    context,
)
from allsource.common.appending.outputs import batch_handler
from allsource.storage.model.appends.append import STREAMS_MAX

HOUR = timedelta(hours=1)


def some(count):
    return [NewEvent.json("Noted", number) for number in range(count)]


def own(count):
    return [NewEvent.json("Noted", number, id=uuid4()) for number in range(count)]


def traced(events, trace):
    return [event._replace(metadata=b'{"trace":%d}' % trace) for event in events]


def as_batch(events):
    return EventBatch("Noted", [event.data for event in events], ids=[event.id for event in events])[:]


def reminder(event, trace):
    return [Timer("reminder", HOUR, traced([event], trace)[0], [f"trace:{trace}"])]


class RepeatContract:
    @pytest.mark.parametrize("form", [list, tuple, as_batch, partial(traced, trace=1)])
    async def test_an_id_of_the_caller_is_stored_once(self, events, form):
        a, b, x, n = own(4)
        first = await events.append("a", form([a, b]), "no_stream")
        await events.append("a", form([x]))
        for overlapping in ([b], [n, x], [n, b], [b, n], [b, a], [b, x], [*some(1), b]):
            with pytest.raises(EventIdConflict):
                await events.append("a", form(overlapping))
        with pytest.raises(InvalidRequest):
            await events.append("a", form([n, n]))
        with pytest.raises(InvalidRequest):
            await events.append_many([("a", form([*some(1), n]), "any"), ("a", form([*some(1), n]), "any")])
        assert await events.append("a", form([a, b]), "no_stream") == first._replace(duplicate=True)
        assert (await events.append("a", form([n, *own(1)]), 3)).streams == (("a", 4, 5),)

    async def test_other_slices_of_a_batch_with_an_id_store_no_event_twice(self, events):
        batch = EventBatch("Noted", [b"1"] * 6, id=uuid4())
        await events.append("a", batch[:4])
        with pytest.raises(EventIdConflict):
            await events.append("a", batch[2:])
        assert (await events.append("a", batch[4:])).streams == (("a", 5, 6),)

    async def test_appends_in_flight_together_store_a_common_id_once(self, events):
        (common,) = own(1)
        attempts = [events.append("a", [*own(count % 3), common]) for count in range(1, 7)]
        outcomes = await asyncio.gather(*attempts, return_exceptions=True)
        stored = [each for each in outcomes if not isinstance(each, EventIdConflict) and not each.duplicate]
        assert len(stored) == 1
        assert (await events.stream_info("a")).current_version == stored[0].streams[0].last_version

    async def test_an_id_of_the_caller_still_counts_after_a_deletion(self, events):
        sent = own(3)
        first = await events.append("a", sent, labels=["ada"])
        for remove in (lambda: events.truncate("a", 3), lambda: events.delete("a")):
            await remove()
            with pytest.raises(EventIdConflict):
                await events.append("a", [*own(1), sent[1]])
            assert (await events.append("a", sent, labels=["ada"])).streams == first.streams

    async def test_an_append_of_more_own_ids_than_streams_is_atomic_and_checked(self, events):
        sent = own(STREAMS_MAX + 2)
        with pytest.raises(WrongExpectedVersion):
            await events.append("a", sent, 1)
        first = await events.append("a", sent, 0, labels=["ada"])
        assert first.streams == (("a", 1, len(sent)),)
        assert await events.append("a", sent, 0, labels=["ada"]) == first._replace(duplicate=True)
        with pytest.raises(EventIdConflict):
            await events.append("a", sent[-1])

    async def test_a_retry_is_recognized_if_only_its_first_id_is_indexed(self, events):
        generated = some(3)
        first = await events.append("a", generated)
        assert list(await events.lookup("a", [event.id for event in generated])) == [generated[0].id]
        again = [event._replace(id=event.id) for event in generated]
        assert await events.append("a", again) == first._replace(duplicate=True)

    async def test_a_lookup_returns_the_result_of_the_whole_append(self, events):
        a, b, c = some(3), some(2), some(1)
        await events.append("{t}-a", some(1))
        done = await events.append_many([("{t}-a", a, 1), ("{t}-b", b, 0), ("{t}-a", c, 4)])
        await events.append("{t}-a", some(1))
        ids = [a[0].id, a[1].id, b[0].id, UUID(bytes=c[0].id), uuid4()]
        found = await events.lookup("{t}-a", ids)
        result = done._replace(duplicate=True)
        assert found == {ids[0]: (2, 4, result), ids[3]: (5, 5, result)}
        assert found[ids[0]].result.timestamp_us == done.timestamp_us
        assert await events.lookup("missing", ids) == await events.lookup("{t}-a", []) == {}

    async def test_a_lookup_finds_each_event_of_a_batch_handler_in_several_pages(self, events):
        sent = some(3)
        with batch_handler():
            done = await events.append("a", sent)
        found = await events.lookup("a", [uuid4() for _ in range(999)] + [event.id for event in sent])
        assert list(found.values()) == [(at, at, done._replace(duplicate=True)) for at in (1, 2, 3)]

    async def test_a_lookup_finds_erased_and_recently_deleted_events(self, events):
        sent = some(3)
        done = await events.append("a", sent)
        expected = {sent[0].id: (1, 3, done._replace(duplicate=True))}
        for remove in (lambda: events.erase("a", [1]), lambda: events.truncate("a", 2)):
            await remove()
            assert await events.lookup("a", [sent[0].id, sent[1].id]) == expected
        await events.delete("a", forever=True)
        assert await events.lookup("a", [sent[0].id]) == expected

    @pytest.mark.parametrize("ids", [bytes(16), None, [b"short"], [str(UUID(int=1))]])
    async def test_a_lookup_rejects_what_is_not_a_list_of_ids(self, events, ids):
        with pytest.raises(InvalidRequest):
            await events.lookup("a", ids)

    async def test_by_default_a_retry_has_the_same_metadata_and_labels(self, events):
        sent = traced(some(2), 1)
        await events.append("a", sent, labels=["x"], compare="data")
        assert (await events.append("a", sent, labels=["x"])).duplicate
        for other, labels in ((traced(sent, 2), ["x"]), (sent, ["y"])):
            with pytest.raises(EventIdConflict):
                await events.append("a", other, labels=labels)
        with pytest.raises(InvalidRequest):
            await events.append("a", sent, compare="ids")

    async def test_a_retry_can_be_compared_by_ids_types_and_data(self, events):
        first, second = sent = some(2)
        done = await events.append("a", traced(sent, 1), 0, labels=["x"])
        stored = await events.read_stream("a")
        again = StreamAppend("a", traced(sent, 2), 0, labels=["y"])
        assert await events.append(again, compare="data") == done._replace(duplicate=True)
        assert await events.append_many([("a", sent, 0)], compare="data") == done._replace(duplicate=True)
        for changed in ({"data": b"7"}, {"type": "Other"}, {"id": bytes(16)}):
            with pytest.raises(EventIdConflict):
                await events.append("a", [first, second._replace(**changed)], compare="data")
        assert await events.read_stream("a") == stored

    async def test_a_context_sets_the_comparison(self, events):
        sent = some(2)
        await events.append("a", traced(sent, 1), labels=["x"])
        with context(metadata={"trace": 2}, labels=["y"]):
            assert (await events.append("a", sent)).duplicate

    async def test_a_longer_batch_with_other_metadata_stores_only_its_new_events(self, events):
        sent = some(3)
        with batch_handler():
            await events.append("a", traced(sent[:2], 1), labels=["x"])
            done = await events.append("a", traced(sent, 2), labels=["y"], compare="data")
        assert done.streams == (("a", 1, 3),)
        assert [event.labels for event in await events.read_stream("a")] == [("x",), ("x",), ("y",)]

    @pytest.mark.parametrize("compare", ["all", "data"])
    @pytest.mark.parametrize("with_events", [False, True])
    async def test_a_retry_with_other_metadata_changes_no_timer(self, events, compare, with_events):
        due, other, *sent = some(2 + with_events)

        def append(trace, compare):
            timers = reminder(due, trace)
            return events.append("a", sent, timers=timers, cancel_timers=["other"], compare=compare)

        await append(1, compare)
        await events.append("a", [], timers=[Timer("other", HOUR, other)])
        pending = await events.timers("a")
        is_known = with_events or compare == "data"  # otherwise, the original's metadata counts
        assert (await append(2 if is_known else 1, "data")).duplicate
        assert await events.timers("a") == pending
        await events.append("a", [], cancel_timers=["reminder"])
        assert (await append(3 if is_known else 1, "data")).duplicate
        assert (await append(1, "all")).duplicate
        assert [timer.name for timer in await events.timers("a")] == ["other"]

    async def test_a_timer_that_was_set_with_events_can_be_set_again_in_a_context(self, events):
        timer = Timer("expiry", HOUR, *some(1))
        with context(metadata={"service": "shop"}):
            await events.append("a", some(1), timers=[timer])
            await events.append("a", some(1), cancel_timers=["expiry"])
            assert not (await events.append("a", [], timers=[timer])).duplicate
        assert [timer.name for timer in await events.timers("a")] == ["expiry"]

    @pytest.mark.parametrize("compare", ["all", "data"])
    async def test_by_default_a_timer_that_gains_a_label_is_not_a_retry(self, events, compare):
        timer = Timer("expiry", HOUR, *some(1))
        await events.append("a", [], timers=[timer], compare=compare)
        assert not (await events.append("a", [], timers=[timer._replace(labels=["x"])])).duplicate
        assert [timer.labels for timer in await events.timers("a")] == [("x",)]

    async def test_a_timer_with_other_data_or_other_changes_is_not_a_retry(self, events):
        due, other = some(2)
        await events.append("a", [], timers=[Timer("other", HOUR, other)])
        await events.append("a", [], timers=reminder(due, 1))
        due = due._replace(data=b"7")
        assert not (await events.append("a", [], timers=reminder(due, 2), compare="data")).duplicate
        await events.append("a", [], timers=reminder(due, 3), cancel_timers=["other"], compare="data")
        assert [(timer.name, timer.event.data) for timer in await events.timers("a")] == [
            ("reminder", b"7")
        ]
