"""The contract of timers, for every repository, the client and the blocking forms.

Each test has streams of its own, so the tests can share a store.
"""

import asyncio
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import uuid4

import pytest

from allsource.common.appending.outputs import batch_handler
from allsource.storage.model import queries
from allsource.storage.model.answers import StreamAppend
from allsource.storage.model.errors import (
    EventIdConflict,
    InvalidRequest,
    MarkRefused,
    NotFound,
    StreamDeleted,
    TimerFired,
    TooLarge,
    WrongExpectedVersion,
)
from allsource.storage.model.events import BINARY, Event, NewEvent
from allsource.storage.model.partition import partition_of
from allsource.storage.model.timers import HISTORY_MAX, TIMER_BYTES_MAX, TIMERS_MAX, Timer, timers_of
from allsource.storage.model.times import as_microseconds
from tests.waiting import DEADLINE_S

NOW, SOON, NEVER = timedelta(0), timedelta(milliseconds=30), timedelta(days=900)


def timer(name: str, due: datetime | timedelta = NEVER, data: object = None, **options: Any) -> Timer:
    return Timer(name, due, NewEvent.json("Due", name if data is None else data), **options)


def event(type_: str = "Placed") -> NewEvent:
    return NewEvent.json(type_)


def set_timers_like_0_12(monkeypatch: pytest.MonkeyPatch) -> None:
    """That release did not give a timer the labels of its append."""
    monkeypatch.setattr(queries, "timers_of", lambda *arguments: timers_of(*arguments[:3]))


async def names(api: Any, stream: str) -> list[str]:
    return [pending.name for pending in await api.timers(stream)]


async def stored(api: Any, stream: str) -> list[Event]:
    try:
        return [each async for each in api.stream(stream)]
    except NotFound:
        return []


async def after_firing(api: Any, stream: str, *remaining: str) -> list[Event]:
    """The stream's events, once only these of its timers are pending."""
    async with asyncio.timeout(DEADLINE_S):
        while await names(api, stream) != list(remaining):  # noqa: ASYNC110 (it polls a store)
            await asyncio.sleep(0.01)
    return await stored(api, stream)


class TimerContract:
    """A part of `CallsContract`."""

    @pytest.fixture
    def order(self) -> str:
        return f"{{{uuid4().hex}}}order"

    async def test_a_timer_appends_its_event_when_it_is_due(self, api: Any, order: str) -> None:
        late = NewEvent("Late", b"\xff\x00", b'{"by": "clock"}', BINARY)
        distant = datetime(2300, 1, 1, tzinfo=UTC)
        placed = await api.append(order, event(), timers=[Timer("b", distant, late, ["x:1"]), timer("a")])
        first, second = await api.timers(order)
        assert (first.name, first.due_us) == ("a", placed.timestamp_us + NEVER // timedelta(microseconds=1))
        assert (second.stream, second.name, second.due, second.labels) == (order, "b", distant, ("x:1",))
        assert second.event[1:] == late[1:]

        moved = await api.append(order, [], timers=[Timer("b", SOON, late, ["x:1"])])
        _, fired = await after_firing(api, order, "a")
        assert NewEvent.again(fired)[1:] == late[1:]
        assert (fired.version, fired.tag_number, fired.labels) == (2, 2, ("x:1",))
        assert fired.timestamp_us >= moved.timestamp_us + 30_000

    async def test_timers_take_no_positions_and_create_no_stream(self, api: Any, order: str) -> None:
        first = await api.append(order, event(), timers=[timer("a")])
        alone = await api.append(f"{order}-2", [], timers=[timer("a")])
        second = await api.append(order, event(), cancel_timers=["a"])
        assert (alone.streams, second.first_position) == ((), first.last_position + 1)
        assert [info.stream for info in await api.list_streams(prefix=order)] == [order]
        assert not [info for info in await api.list_streams(prefix="$") if "timer" in info.stream]
        assert [each[:2] async for each in api.scan_timers(prefix=order)] == [(f"{order}-2", "a")]

    async def test_overdue_timers_fire_by_due_time_after_their_append(self, api: Any, order: str) -> None:
        shared, past = NewEvent.json("Due"), datetime(2001, 1, 1, tzinfo=UTC)
        timers = [timer("third", NOW), timer("second", past + SOON), timer("first", past)]
        result = await api.append(
            order, [], timers=[*timers, Timer("x", NOW, shared), Timer("y", NOW, shared)]
        )
        fired = await after_firing(api, order)
        assert [each.json() for each in fired] == ["first", "second", "third", None, None]
        assert len({each.id for each in fired}) == 5
        assert min(each.timestamp_us for each in fired) > result.timestamp_us > as_microseconds(past)

    async def test_a_timer_whose_event_is_already_stored_has_fired(self, api: Any, order: str) -> None:
        await api.append(order, [], timers=[timer(name, 10 * SOON) for name in "abc"])
        for pending in (await api.timers(order))[1:2]:  # on a busy machine they may have fired
            with suppress(EventIdConflict):
                await api.append(order, pending.event)
        assert sorted(each.json() for each in await after_firing(api, order)) == ["a", "b", "c"]
        with pytest.raises(TimerFired):
            await api.append(order, [], cancel_timers=["b"])

    async def test_a_cancelled_timer_does_not_fire(self, api: Any, order: str) -> None:
        await api.append(order, event(), timers=[timer("payment"), timer("other")])
        await api.append(order, event("Paid"), cancel_timers=["payment", "never set"])
        await api.append(order, [], cancel_timers=["payment"])
        assert await names(api, order) == ["other"]

    async def test_cancelling_a_fired_timer_rejects_the_whole_append(self, api: Any, order: str) -> None:
        await api.append(order, event(), timers=[timer("payment", NOW), timer("other")])
        before = await after_firing(api, order, "other")
        for events in (event("Paid"), []):
            with pytest.raises(TimerFired) as raised:
                await api.append(order, events, cancel_timers=["other", "payment"], timers=[timer("new")])
            assert (raised.value.details["stream"], raised.value.details["names"]) == (order, ["payment"])
        assert await after_firing(api, order, "other") == before
        await api.append(order, [], timers=[timer("payment")])  # the name now stands for a new timer
        await api.append(order, [], cancel_timers=["payment"])
        assert await names(api, order) == ["other"]

    async def test_a_rejected_append_changes_no_timer(self, api: Any, order: str) -> None:
        await api.append(order, event(), timers=[timer("a")])
        for events in (event(), []):
            with pytest.raises(WrongExpectedVersion):
                await api.append(order, events, 7, timers=[timer("b")], cancel_timers=["a"])
        assert await names(api, order) == ["a"]
        await api.append_many(
            [
                StreamAppend(order, [], 1, cancel_timers=["a"]),
                StreamAppend(f"{order}-2", [], timers=[timer("b")]),
            ]
        )
        assert (await names(api, order), await names(api, f"{order}-2")) == ([], ["b"])

    @pytest.mark.parametrize("count", [0, 1], ids=["alone", "with an event"])
    async def test_a_retry_does_not_set_a_timer_again(self, api: Any, order: str, count: int) -> None:
        events, timers = [event()] * count, [timer("fires", NOW), timer("is cancelled")]
        assert not (await api.append(order, events, timers=timers)).duplicate
        await api.append(order, [], cancel_timers=["is cancelled"])
        before = await after_firing(api, order)
        assert (await api.append(order, events, timers=timers)).duplicate
        assert await after_firing(api, order) == before
        await api.append(order, event(), timers=timers[:1])  # a new append may use the same `Timer`
        assert len(await after_firing(api, order)) == count + 3

    @pytest.mark.parametrize("meanwhile", ["pending", "cancelled", "replaced", "deleted"])
    async def test_a_new_timer_with_a_used_event_is_set(self, api: Any, order: str, meanwhile: str) -> None:
        expired = event("Expired")
        for _ in range(3):
            idle = Timer("idle", NEVER, expired)
            result = await api.append(order, [], timers=[idle])
            (pending,) = await api.timers(order)
            assert (result.duplicate, pending.event.type) == (False, "Expired")
            if meanwhile == "cancelled":
                await api.append(order, [], cancel_timers=["idle"])
            elif meanwhile == "replaced":
                await api.append(order, [], timers=[timer("idle")])
            elif meanwhile == "deleted":
                await api.delete(order)
            before = await api.timers(order)
            assert (await api.append(order, [], timers=[idle])).duplicate
            assert await api.timers(order) == before

    async def test_a_new_timer_with_a_fired_event_fires_again(self, api: Any, order: str) -> None:
        tick, streams = event("Tick"), [order, f"{order}-2"]
        for count in (1, 2, 3):
            await api.append_many([StreamAppend(s, [], timers=[Timer("t", NOW, tick)]) for s in streams])
            assert [len(await after_firing(api, stream)) for stream in streams] == [count, count]

    async def test_a_new_timer_with_a_chosen_id_is_a_retry(self, api: Any, order: str) -> None:
        due = NewEvent.json("Due", id=uuid4())
        await api.append(order, [], timers=[Timer("t", NOW, due)])
        before = await after_firing(api, order)
        assert (await api.append(order, [], timers=[Timer("t", NOW, due)])).duplicate
        assert await after_firing(api, order) == before

    @pytest.mark.parametrize(
        "start", [timedelta(0), datetime(2300, 1, 1, tzinfo=UTC)], ids=["delay", "time"]
    )
    async def test_moving_a_timer_back_needs_a_new_event(self, api: Any, order: str, start: Any) -> None:
        early = timer("t", start + NEVER)
        late = early._replace(due=start + 2 * NEVER)
        for each in (early, late, timer("other", start + 3 * NEVER)):
            await api.append(order, [], timers=[each])
        moved = await api.timers(order)
        assert (await api.append(order, [], timers=[late])).duplicate
        with pytest.raises(
            EventIdConflict
        ) as raised:  # it may be a late retry, which must not undo the move
            await api.append(order, [], timers=[early])
        assert raised.value.details["reason"] == "timer_moved"
        assert await api.timers(order) == moved
        await api.append(order, [], timers=[timer("t", early.due)])
        assert (await api.timers(order))[0].due < moved[0].due
        assert (await api.append(order, [], timers=[late])).duplicate, "another event has replaced it"

    async def test_an_append_with_an_event_moves_a_timer_back(self, api: Any, order: str) -> None:
        early = timer("t", datetime(2300, 5, 1, tzinfo=UTC))
        late, postponed = early._replace(due=datetime(2300, 6, 1, tzinfo=UTC)), event()
        for events, each in ((event(), early), (postponed, late), (event(), early)):
            await api.append(order, events, timers=[each])
        assert (await api.append(order, postponed, timers=[late])).duplicate
        assert [each.due for each in await api.timers(order)] == [early.due]

    async def test_unmade_changes_are_detected_after_other_timers_have_changed(
        self, api: Any, order: str
    ) -> None:
        placed, timers = event(), [timer("fires", NOW), timer("stays"), timer("goes")]
        await api.append(order, event(), timers=[timer("earlier")])
        await api.append(order, placed, timers=timers)
        await api.append(order, event(), timers=[timer("later")], cancel_timers=["goes"])
        await after_firing(api, order, "earlier", "stays", "later")
        with pytest.raises(EventIdConflict) as raised:
            await api.append(
                order,
                placed,
                timers=[timer("new"), timer("earlier")],
                cancel_timers=["stays", "fires", "later"],
            )
        unmade = [name for _, name in raised.value.details["timers"]]
        assert unmade == ["earlier", "fires", "new", "stays"]
        assert (await api.append(order, placed, timers=timers)).duplicate

    async def test_a_shorter_batch_without_a_cause_learns_that_its_events_are_stored(
        self, api: Any, order: str
    ) -> None:
        placed = event()
        await api.append(order, [placed, event()], cancel_timers=["t"])
        with pytest.raises(EventIdConflict) as raised:
            await api.append(order, placed, timers=[timer("t")])
        assert [each[:2] for each in raised.value.details["stored"]] == [[0, 1]]
        assert await api.timers(order) == []

    @pytest.mark.parametrize("count", [HISTORY_MAX - 1, HISTORY_MAX, HISTORY_MAX + 1])
    async def test_a_retry_is_recognized_beyond_the_history(self, api: Any, order: str, count: int) -> None:
        appends = [(event(), [timer(f"{name}{n}") for n in range(count)]) for name in "ab"]
        for done, (placed, timers) in enumerate(appends, 1):
            await api.append(order, placed, timers=timers)
            for placed_before, timers_before in appends[:done]:
                assert (await api.append(order, placed_before, timers=timers_before)).duplicate
        await api.delete(order)

    async def test_a_longer_batch_sets_only_its_new_timers(self, api: Any, order: str) -> None:
        first, second, third = event(), event(), event()
        made = [timer("fires", NOW), timer("is cancelled")]
        with batch_handler():
            await api.append(order, first, timers=[*made, timer("idle", NOW)])
            await after_firing(api, order, "is cancelled")
            await api.append(order, [], cancel_timers=["is cancelled"])
            await api.append(order, [first, second], timers=[*made, timer("idle"), timer("new")])
            await api.append(order, [first, second, third], timers=made)
        fired = [
            each.json() for each in await after_firing(api, order, "idle", "new") if each.type == "Due"
        ]
        assert fired == ["fires", "idle"]

    async def test_a_longer_batch_without_events_sets_only_its_new_timers(
        self, api: Any, order: str
    ) -> None:
        made = [timer("fires", NOW), timer("stays")]
        with batch_handler():
            await api.append(order, [], timers=made)
            await after_firing(api, order, "stays")
            await api.append(order, [], timers=[*made, timer("new", NOW)])
            await after_firing(api, order, "stays")
            await api.append(order, [], timers=[timer("fires", NOW, "again")])
        assert [each.json() for each in await after_firing(api, order, "stays")] == [
            "fires",
            "new",
            "again",
        ]

    @pytest.mark.parametrize("count", [0, 1], ids=["without events", "with events"])
    @pytest.mark.parametrize("removal", ["erase", "delete"])
    async def test_a_longer_batch_does_not_bring_back_a_removed_timer(
        self, api: Any, order: str, removal: str, count: int
    ) -> None:
        first, second, old = [event()] * count, [event()] * count, timer("old")
        await api.append(order, event())
        with batch_handler():
            await api.append(order, first, timers=[old])
            await getattr(api, removal)(order)
            await api.append(order, first + second, timers=[old, timer("new")])
        assert await names(api, order) == ["new"]

    async def test_a_longer_batch_does_not_replace_the_next_timer_of_a_name(
        self, api: Any, order: str
    ) -> None:
        first, old = event(), timer("t", NOW)
        with batch_handler():
            await api.append(order, first, timers=[old])
            await after_firing(api, order)
            for data in ("next", "moved"):
                await api.append(order, [], timers=[timer("t", data=data)])
            pending = await api.timers(order)
            await api.append(order, [first, event()], timers=[old])
            assert await api.timers(order) == pending
            await api.append(order, [first, event()], timers=[timer("t", data="new")])
        assert [each.event.data for each in await api.timers(order)] == [b'"new"']

    @pytest.mark.parametrize("count", [HISTORY_MAX + 44, TIMERS_MAX])
    async def test_a_longer_batch_is_recognized_beyond_the_history(
        self, api: Any, order: str, count: int
    ) -> None:
        first, timers = event(), [timer(f"t{n}") for n in range(count)]
        with batch_handler():
            await api.append(order, first, timers=timers)
            for some in (timers[count // 2 :], timers[: count // 2]):
                await api.append(order, [], cancel_timers=[each.name for each in some])
            await api.append(order, [first, event()], timers=timers)
        assert await names(api, order) == []

    async def test_a_longer_batch_is_recognized_after_a_large_append(self, api: Any, order: str) -> None:
        appends = [
            StreamAppend(f"{order}{n}", [], timers=[timer("t", data="x" * 200)]) for n in range(1000)
        ]
        with batch_handler():
            await api.append_many(appends)
            await api.append(appends[7].stream, [], cancel_timers=["t"])
            await api.append_many([*appends[:9], StreamAppend(order, [], timers=[timer("new")])])
        assert (await names(api, appends[7].stream), await names(api, order)) == ([], ["new"])
        await api.append_many([StreamAppend(each.stream, [], cancel_timers=["t"]) for each in appends])

    async def test_a_cancellation_reaches_streams_with_megabytes_of_timers(
        self, api: Any, order: str
    ) -> None:
        streams = [f"{order}{n}" for n in range(24)]
        for stream in streams:
            await api.append(stream, [], timers=[timer("large", data="x" * 200_000)])
        await api.append(streams[-2], [], timers=[timer("t")])
        await api.append_many([StreamAppend(stream, [], cancel_timers=["t"]) for stream in streams])
        assert await names(api, streams[-2]) == ["large"]
        for stream in streams:
            await api.append(stream, [], cancel_timers=["large"])

    async def test_merged_batches_make_only_the_missing_changes(self, api: Any, order: str) -> None:
        first, second = event(), event()
        with batch_handler():
            await api.append(order, first, timers=[timer("fires", NOW)])
            await api.append(order, second, timers=[timer("payment")])
            before = await after_firing(api, order, "payment")
            await api.append(
                order, [first, second], timers=[timer("fires", NOW)], cancel_timers=["payment"]
            )
        assert await after_firing(api, order) == before

    @pytest.mark.parametrize(
        "start", [timedelta(0), datetime(2300, 1, 1, tzinfo=UTC)], ids=["delay", "time"]
    )
    async def test_a_repeated_batch_moves_a_timer(self, api: Any, order: str, start: Any) -> None:
        billed, seen = event(), []
        with batch_handler():
            for due, data in ((NEVER, 1), (NEVER, 1), (2 * NEVER, 1), (2 * NEVER, 1)):
                await api.append(order, billed, timers=[timer("t", start + due, data)])
                seen += await api.timers(order)
        assert seen[::2] == seen[1::2]
        assert seen[2].due >= seen[0].due + NEVER

    async def test_stored_events_with_other_timer_changes_are_not_a_retry(
        self, api: Any, order: str
    ) -> None:
        placed, paid = event(), event("Paid")
        await api.append(order, placed, timers=[timer("a")])
        for changes in ({"cancel_timers": ["a"]}, {"timers": [timer("b")]}):
            with pytest.raises(EventIdConflict, match="did not change timer"):
                await api.append(order, placed, **changes)
        await api.append(order, paid, cancel_timers=["a", "never set"])
        assert (await api.append(order, paid, cancel_timers=["a", "never set"])).duplicate
        await api.append(order, [], timers=[timer("a")])
        assert (await api.append(order, paid, cancel_timers=["a", "never set"])).duplicate
        assert await names(api, order) == ["a"]

    @pytest.mark.parametrize("has_more", [False, True], ids=["the same events", "more events"])
    async def test_a_repeated_batch_makes_its_new_timer_changes(
        self, api: Any, order: str, has_more: bool
    ) -> None:
        billed, more = event("Billed"), [(f"{order}-2", event(), "any")] * has_more
        again = StreamAppend(order, billed, timers=[timer("review")], cancel_timers=["payment"])
        with batch_handler():
            await api.append(order, billed, timers=[timer("payment")])
            await api.append_many([again, *more])
            pending = await api.timers(order)
            assert (await api.append_many([again, *more])).duplicate
        assert [each.name for each in pending] == ["review"]
        assert await api.timers(order) == pending
        assert (len(await stored(api, order)), len(await stored(api, f"{order}-2"))) == (1, has_more)

    async def test_a_shorter_batch_does_not_undo_a_longer_one(self, api: Any, order: str) -> None:
        billed, paid = event("Billed"), event("Paid")
        with batch_handler():
            await api.append(order, [billed, paid], cancel_timers=["payment"])
            assert (await api.append(order, billed, timers=[timer("payment")])).duplicate
            assert (await api.append(order, paid, cancel_timers=["payment"])).duplicate
        assert await names(api, order) == []

    async def test_timers_are_not_dropped_because_their_marks_are_in_place(
        self, api: Any, order: str
    ) -> None:
        marks, timers = [(order, 5, 1)], [timer("a")]
        await api.append(order, [], timers=timers, marks=marks)
        assert (await api.append(order, [], timers=timers, marks=marks)).duplicate
        with pytest.raises(MarkRefused):
            await api.append(order, [], timers=[timer("b")], marks=marks)
        assert (await api.read_mark(partition_of(order), order)).position == 5

    async def test_deleting_or_erasing_a_stream_cancels_its_timers(self, api: Any, order: str) -> None:
        await api.append(order, [event(), event()], timers=[timer("a")])
        await api.truncate(order, 2)
        await api.erase(order, [2])
        assert await names(api, order) == ["a"]
        await api.erase(order)
        assert await names(api, order) == []
        await api.append(order, [], timers=[timer("b")])
        await api.delete(order)
        assert await names(api, order) == []
        await api.append(order, [], timers=[timer("reopens", NOW)])
        assert [each.version for each in await after_firing(api, order)] == [3]
        await api.delete(order, forever=True)
        with pytest.raises(StreamDeleted):
            await api.append(order, [], timers=[timer("c")])

    @pytest.mark.parametrize("operation", ["delete", "erase"])
    async def test_a_stream_with_only_timers_can_be_removed(
        self, api: Any, order: str, operation: str
    ) -> None:
        await api.append(order, [], timers=[timer("a")])
        with pytest.raises(NotFound):
            await api.delete(order, forever=True)
        await getattr(api, operation)(order)
        assert await names(api, order) == []
        await api.append(order, event(), "no_stream")
        assert [(each.version, each.erased) for each in await stored(api, order)] == [(1, False)]

    async def test_erasing_by_label_cancels_the_timers_that_have_it(self, api: Any, order: str) -> None:
        label, other = uuid4().hex, f"{order}-2"
        await api.append(
            order, event(), labels=[label], timers=[timer("a", labels=[label, "x"]), timer("b")]
        )
        await api.append(order, event(), labels=["x"], timers=[timer("of another append")])
        await api.append(other, [], timers=[timer("a", labels=[label]), timer("c", labels=["x"])])
        planned = await api.erase_by_label([label], dry_run=True)
        assert (planned.streams, planned.timers, await names(api, other)) == ({order: 1}, 3, ["a", "c"])
        assert await api.erase_by_label([label]) == planned
        assert (await names(api, order), await names(api, other)) == (["of another append"], ["c"])
        assert (await api.append(other, event(), "no_stream")).streams[0].first_version == 1

    async def test_erasing_by_label_cancels_the_timers_that_0_12_set_with_it(
        self, api: Any, order: str, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        label = uuid4().hex
        await api.append(order, event(), timers=[timer("earlier")])
        await api.append(order, [], timers=[timer("without events")])
        await api.append(order, event(), labels=[label], timers=[timer("labelled")])
        assert (await api.erase_by_label([label])).timers == 1
        assert await names(api, order) == ["earlier", "without events"]

        set_timers_like_0_12(monkeypatch)
        old = f"{order}-2"
        await api.append(old, event(), timers=[timer("earlier")])
        await api.append(old, event(), labels=[label], timers=[timer("a"), timer("b", labels=["x"])])
        await api.append(old, event(), labels=[label, "x"], timers=[timer("c", labels=[label]), timer("d")])
        await api.append(old, event(), labels=["x"], timers=[timer("later")])
        planned = await api.erase_by_label([label], dry_run=True)
        assert (planned.events, planned.timers) == (2, 4)
        assert await api.erase_by_label([label]) == planned
        assert await names(api, old) == ["earlier", "later"]

    async def test_invalid_timers_are_rejected(self, api: Any, order: str) -> None:
        large = "x" * (TIMER_BYTES_MAX // 2)
        await api.append(order, [], timers=[timer(str(number)) for number in range(TIMERS_MAX)])
        await api.append(f"{order}-2", [], timers=[timer("large", data=large)])
        for error, stream, timers in (
            (TooLarge, order, [timer("one more")]),
            (TooLarge, f"{order}-2", [timer("also large", data=large)]),
            (InvalidRequest, order, [timer("1"), timer("1")]),
            (InvalidRequest, order, [timer("1", timedelta.max)]),
            (InvalidRequest, "$group/billing", [timer("1")]),
        ):
            with pytest.raises(error):
                await api.append(stream, [], timers=timers)
        elsewhere = next(name for name in "abc" if partition_of(name) != partition_of(order))
        with pytest.raises(InvalidRequest):
            await api.append_many(
                [(order, event(), "any"), StreamAppend(elsewhere, [], timers=[timer("a")])]
            )
        assert len(await api.timers(order)) == TIMERS_MAX
        await api.delete(order)

    async def test_a_timer_that_could_never_fire_is_rejected(self, api: Any, order: str) -> None:
        await api.append(order, event())
        await api.erase(order)
        copy = NewEvent.again((await stored(api, order))[0])
        with pytest.raises(InvalidRequest):  # the copy of an erased event cannot have labels
            await api.append(order, [], timers=[Timer("a", NEVER, copy, ["ada"])])

    async def test_a_cancellation_that_races_with_the_firing_has_one_outcome(
        self, api: Any, order: str
    ) -> None:
        async def pay(number: int) -> None:
            stream = f"{order}-{number}"
            await api.append(stream, event(), timers=[timer("payment", SOON)])
            await asyncio.sleep(number * 0.01)
            try:
                await api.append(stream, event("Paid"), cancel_timers=["payment"])
                outcome = "Paid"
            except TimerFired:
                outcome = "Due"
            assert [each.type for each in await after_firing(api, stream)] == ["Placed", outcome]

        await asyncio.gather(*map(pay, range(12)))
