"""The part of the repository contract that covers conditions and checks (`model.appends.conditions`)."""

import asyncio
from collections.abc import Sequence
from datetime import timedelta

import pytest

from allsource import EventStreamRepository
from allsource.common.appending.outputs import batch_handler
from allsource.storage.model.answers import StreamAppend
from allsource.storage.model.errors import (
    ConditionFailed,
    InvalidRequest,
    NotFound,
    StreamDeleted,
    WrongExpectedVersion,
)
from allsource.storage.model.events import NewEvent
from allsource.storage.model.labels import Condition, Match
from allsource.storage.model.partition import partition_of, partition_of_tag
from allsource.storage.model.timers import Timer
from allsource.storage.postgres import searching
from allsource.storage.reading import conditions
from tests.seeds import draw_seed
from tests.storage.repository_backend import new
from tests.support.conditional_writers import TAG, WRITERS, complaints, write_together

A, B, PROBE = "a{term}", "b{term}", "probe{term}"


def typed(*types: str) -> list[NewEvent]:
    return [NewEvent.json(name) for name in types]


async def first_match(events: EventStreamRepository, query: Sequence[Match], after: int = 0) -> int:
    """The number for which a condition fails, or 0. A read must agree. It appends nothing."""
    with pytest.raises((ConditionFailed, WrongExpectedVersion)) as raised:
        await events.append(PROBE, new(), "exists", fail_if=Condition(query, after))
    number = raised.value.details["number"] if isinstance(raised.value, ConditionFailed) else 0
    page = await events.read_tag("term", query=query or Match(), from_number=after + 1, limit=1)
    assert [event.tag_number for event in page] == [number] * bool(number), (query, after)
    return number


class ConditionContract:
    """A part of `RepositoryContract`."""

    # -- conditions

    async def test_concurrent_appends_are_decided_in_call_order(
        self, events: EventStreamRepository
    ) -> None:
        never = Condition([Match(types=["Never"])])
        appends = [events.append(A, new(), n, fail_if=None if n % 2 else never) for n in range(40)]
        results = await asyncio.gather(*appends)
        assert [result.streams[0].last_version for result in results] == list(range(1, 41))

    async def test_a_number_of_another_history_is_detected(self, events: EventStreamRepository) -> None:
        await events.append(A, new())
        page = await events.read_tag("term", query=Match())
        assert page.history is not None
        own, event = Condition([], page.last_number, history=page.history), new()
        foreign = own._replace(history=page.history + 1)
        with pytest.raises(ConditionFailed, match="another store") as raised:
            await events.append(B, event, fail_if=foreign._replace(after=1))
        assert raised.value.details["history"] == page.history
        await events.append(B, event, fail_if=own)
        assert (await events.append(B, event, fail_if=foreign)).duplicate
        await events.append(B, new(), fail_if=Condition([Match(["unused"])], history=foreign.history))

    async def test_a_condition_fails_for_a_later_matching_event(
        self, events: EventStreamRepository
    ) -> None:
        condition = Condition([Match(["course:1"])])
        await events.append(A, new(), labels=["course:1"], fail_if=condition)
        with pytest.raises(ConditionFailed) as raised:
            await events.append(B, new(), labels=["course:1"], fail_if=condition)
        assert raised.value.details == {"tag": "term", "after": 0, "number": 1}
        assert raised.value.definite
        with pytest.raises(NotFound):
            await events.stream_info(B)
        result = await events.append(B, new(), fail_if=Condition(condition.query, after=1))
        assert result.tag_number == 2

    async def test_what_a_condition_matches(self, events: EventStreamRepository) -> None:
        await events.append(A, typed("X", "Y", "X"), labels=["a", "b"])
        await events.append(B, typed("Z"))
        await events.append_many(
            [StreamAppend(A, typed("Y"), labels=["b", "c"]), StreamAppend(B, typed("Z"), labels=["c"])]
        )
        neighbour = next(t for n in range(999) if partition_of_tag(t := f"t{n}") == partition_of(A))
        await events.append(f"{{{neighbour}}}", typed(*["W"] * 9), labels=["a", "d"])
        for query, numbers in [
            ([], [1, 2, 3, 4, 5, 6]),
            ([Match()], [1, 2, 3, 4, 5, 6]),
            ([Match(["a"])], [1, 2, 3]),
            ([Match(["b", "a"])], [1, 2, 3]),
            ([Match(["b", "c"])], [5]),
            ([Match(["a", "c"])], []),
            ([Match(["d"]), Match(types=["W"])], []),
            ([Match(types=["Y"])], [2, 5]),
            ([Match(types=["X", "Z"])], [1, 3, 4, 6]),
            ([Match(["b"], ["X"])], [1, 3]),
            ([Match(["a"], ["Z"]), Match(["c"], ["X"])], []),
            ([Match(["c"], ["Z"]), Match(["a"], ["Y"])], [2, 6]),
            ([Match(["c"], ["Y"]), Match(types=["Z"])], [4, 5, 6]),
        ]:
            for after in range(7):
                expected = next((number for number in numbers if number > after), 0)
                assert await first_match(events, query, after) == expected, (query, after)

    async def test_a_condition_beyond_the_end_of_the_tag_fails(self, events: EventStreamRepository) -> None:
        for last in (0, 2):
            with pytest.raises(ConditionFailed) as raised:
                await events.append(A, new(), fail_if=Condition([Match(["a"])], after=last + 1))
            assert raised.value.details == {"tag": "term", "after": last + 1, "last_number": last}
            await events.append(A, new(2))

    async def test_a_retry_does_not_fail_on_its_own_events(self, events: EventStreamRepository) -> None:
        parts = [StreamAppend(A, new(), labels=["a"]), StreamAppend(B, [], "no_stream")]
        first = await events.append_many(parts, fail_if=Condition([Match(["a"])]))
        await events.append(B, new())
        again = await events.append_many(parts, fail_if=Condition([Match(["a"])]))
        assert again == first._replace(duplicate=True)

    async def test_removed_events_match_no_condition(self, events: EventStreamRepository) -> None:
        await events.append(A, typed("X", "Y", "X", "Y", "X"), labels=["a"])
        await events.append(B, typed("X"), labels=["a"])
        queries = ([], [Match(["a"])], [Match(types=["X"])], [Match(["a"], ["X"])])

        async def first_matches() -> list[int]:
            return [await first_match(events, query) for query in queries]

        await events.truncate(A, before=2)
        assert await first_matches() == [2, 2, 3, 3]
        await events.erase(A, [2, 3])
        assert await first_matches() == [4, 4, 5, 5]
        await events.delete(A)
        assert await first_matches() == [6, 6, 6, 6]
        await events.erase(B)
        assert await first_matches() == [0, 0, 0, 0]
        assert (await events.append(A, new(), labels=["a"], fail_if=Condition([]))).tag_number == 7

    async def test_a_search_of_many_steps_is_not_a_conflict(
        self, events: EventStreamRepository, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(conditions, "WORK_MAX", 20)
        monkeypatch.setattr(searching, "LOOKUPS_MAX", 20)
        await events.append_many([StreamAppend(A, typed("X"), labels=["ab"[n % 2]]) for n in range(150)])
        queries = ([Match(types=["Y"])], [Match(["a"], ["Y"])], [Match(["a", "b"])])
        for query in queries:
            await events.append(B, typed("X"), fail_if=Condition(query))
        await events.append(B, typed("Y"), labels=["a", "b"])
        for query in queries:
            with pytest.raises(ConditionFailed) as raised:
                await events.append(B, new(), fail_if=Condition(query, after=1))
            assert raised.value.details == {"tag": "term", "after": 1, "number": 154}

    async def test_a_condition_needs_one_tag(self, events: EventStreamRepository) -> None:
        neighbour = next(s for n in range(999) if partition_of(s := f"{{t{n}}}") == partition_of(A))
        for streams in (["plain"], [A, neighbour]):
            with pytest.raises(InvalidRequest):
                await events.append_many([(name, new(), "any") for name in streams], fail_if=Condition([]))

    async def test_one_of_simultaneous_conditional_appends_wins(
        self, events: EventStreamRepository
    ) -> None:
        for query in ([Match(["seat:1"])], [Match(types=["Taken"])], [Match()]):
            condition = Condition(query, (await events.read_tag("term", query=query)).last_number)
            appends = [
                events.append(f"{n}{{term}}", typed("Held", "Taken"), labels=["seat:1"], fail_if=condition)
                for n in range(8)
            ]
            outcomes = await asyncio.gather(*appends, return_exceptions=True)
            assert sum(isinstance(outcome, ConditionFailed) for outcome in outcomes) == 7, outcomes

    async def test_a_replay_confirms_random_conditions(self, events: EventStreamRepository) -> None:
        record = await write_together(events, draw_seed(), range(WRITERS), rounds=6)
        assert list(complaints(record, await events.read_tag(TAG, limit=None))) == []
        assert record.rejected

    async def test_a_batch_handler_keeps_its_expectations(self, events: EventStreamRepository) -> None:
        batch, condition = new(3), Condition([Match(["a"])])
        with batch_handler():
            for count in (2, 3):
                parts = [StreamAppend(A, batch[:count], labels=["a"]), StreamAppend(B, [], "no_stream")]
                assert (await events.append_many(parts, fail_if=condition)).tag_number == count
            await events.append(B, new(), labels=["a"])
            with pytest.raises(ConditionFailed):
                await events.append(A, [*batch, *new()], labels=["a"], fail_if=condition)
            with pytest.raises(WrongExpectedVersion):
                await events.append(StreamAppend(A, [*batch, *new()], labels=["a"]), parts[1])

    # -- checks

    async def test_a_check_expects_a_version_without_writing(self, events: EventStreamRepository) -> None:
        async def holds(expected: int | str) -> bool:
            try:
                result = await events.append(StreamAppend(A, [], expected), StreamAppend(B, new()))
            except WrongExpectedVersion:
                return False
            assert [stream.stream for stream in result.streams] == [B]
            return True

        expectations = ("no_stream", "exists", 2, 3)
        assert [await holds(expected) for expected in expectations] == [True, False, False, False]
        await events.append(A, new(3))
        assert [await holds(expected) for expected in expectations] == [False, True, False, True]
        await events.delete(A)
        assert [await holds(expected) for expected in expectations] == [True, False, False, False]
        assert (await events.stream_info(B)).current_version == 4
        await events.delete(A, forever=True)
        with pytest.raises(StreamDeleted):
            await holds("no_stream")

    async def test_a_check_needs_no_tag_but_one_partition(self, events: EventStreamRepository) -> None:
        names = [f"plain-{number}" for number in range(999)]
        near = next(name for name in names[1:] if partition_of(name) == partition_of(names[0]))
        far = next(name for name in names if partition_of(name) != partition_of(near))
        await events.append(near, new())
        with pytest.raises(WrongExpectedVersion):
            await events.append_many([(names[0], new(), "any"), (near, [], 2)])
        with pytest.raises(InvalidRequest) as raised:
            await events.append_many([(names[0], new(), "any"), (far, [], "no_stream")])
        assert raised.value.details["reason"] == "cross_partition"
        await events.append_many([(names[0], new(), "no_stream"), (near, [], 1)])

    async def test_checks_prevent_write_skew(self, events: EventStreamRepository) -> None:
        appends = [[(A, new(), "any"), (B, [], "no_stream")], [(B, new(), "any"), (A, [], "no_stream")]]
        outcomes = await asyncio.gather(*map(events.append_many, appends), return_exceptions=True)
        assert sum(isinstance(outcome, WrongExpectedVersion) for outcome in outcomes) == 1, outcomes

    async def test_a_failed_expectation_sets_no_timer(self, events: EventStreamRepository) -> None:
        timers = [Timer("reminder", timedelta(days=1), NewEvent.json("Reminded"))]
        await events.append(A, typed("X", "Y"), labels=["a"], timers=timers, fail_if=Condition([]))
        with pytest.raises(ConditionFailed):
            await events.append(B, new(), timers=timers, fail_if=Condition([Match(["a"], ["Y"])]))
        with pytest.raises(WrongExpectedVersion):
            await events.append(StreamAppend(A, [], 1, cancel_timers=["reminder"]))
        assert [len(await events.timers(stream)) for stream in (A, B)] == [1, 0]
        await events.append(StreamAppend(A, [], 2, cancel_timers=["reminder"]))
        assert await events.timers(A) == []
