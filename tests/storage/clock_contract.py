"""The part of the repository contract that dates effects later than their causes."""

from datetime import timedelta
from itertools import pairwise

import pytest

from allsource import EventStreamRepository
from allsource.storage.model.answers import AppendResult
from allsource.storage.model.clock import AHEAD_MAX_US
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import InvalidRequest, TimestampAhead
from allsource.storage.model.timers import Timer
from allsource.storage.model.times import as_microseconds
from tests.storage.repository_backend import BEGIN, Clock, RepositoryBackend, new

STREAMS = ("a{one}", "b", "c{three}")
"""Streams of three partitions. PostgreSQL appends to one without a tag in another way."""
SECOND_US = 1_000_000


def result_at(timestamp_us: int) -> AppendResult:
    """The result that another writer got."""
    return AppendResult(0, 1, 1, 1, (), False, timestamp_us=timestamp_us)


async def read(events: EventStreamRepository, how: str) -> None:
    """Read the events of the first stream."""
    if how == "subscribe":
        async with events.subscribe(prefix="a") as subscription:
            await anext(aiter(subscription))
    elif how == "scan":
        assert [event async for event in events.scan()]
    elif how == "stream_info":
        await events.stream_info(STREAMS[0])
    elif how == "read_tag":
        await events.read_tag("one")
    else:
        await events.read_stream(STREAMS[0], backward=True)


class ClockContract:
    async def test_appends_to_other_partitions_are_later_whatever_the_clock_does(
        self, backend: RepositoryBackend
    ) -> None:
        clock, results = Clock(), []
        async with backend.make(clock=clock) as events:
            for step_s in (0, 0, -2, 0, 3, -1):
                clock.now += timedelta(seconds=step_s)
                results += [await events.append(stream, new()) for stream in STREAMS]
            assert len({result.partition for result in results}) == len(STREAMS)
            assert all(a.timestamp_us < b.timestamp_us for a, b in pairwise(results))
            assert results[-1].timestamp_us < as_microseconds(BEGIN) + SECOND_US + len(results)
            for result in results:
                (event,) = await events.read_partition(
                    result.partition, from_position=result.last_position, limit=1
                )
                assert event.timestamp_us == result.timestamp_us

    async def test_a_repeated_append_returns_its_first_timestamp(self, backend: RepositoryBackend) -> None:
        clock, sent = Clock(), new()
        async with backend.make(clock=clock) as events:
            first = await events.append("a", sent)
            clock.now += timedelta(hours=1)
            await events.append("a", new())
            again = await events.append("a", sent)
            assert (again.duplicate, again.timestamp_us) == (True, first.timestamp_us)

    @pytest.mark.parametrize("how", ["read_stream", "read_tag", "scan", "subscribe", "stream_info"])
    async def test_an_append_is_later_than_what_its_repository_has_read(
        self, backend: RepositoryBackend, how: str
    ) -> None:
        if not backend.reopens():
            return  # such a repository has written everything that it can read
        clock = Clock()
        async with backend.make(clock=clock) as events:
            await events.append(STREAMS[0], new())
            clock.now += timedelta(seconds=2)
            cause = await events.append(STREAMS[0], new())
        clock.now = BEGIN
        async with backend.make(clock=clock) as events:
            await read(events, how)
            assert (await events.append(STREAMS[1], new())).timestamp_us == cause.timestamp_us + 1

    async def test_an_append_is_later_than_what_was_observed(self, backend: RepositoryBackend) -> None:
        clock = Clock()
        async with backend.make(clock=clock) as events:
            await events.append("a", new())
            (event,) = await events.read_stream("a")
            events.observe(event._replace(timestamp_us=clock() + SECOND_US))
            assert (await events.append("a", new())).timestamp_us == clock() + SECOND_US + 1
            events.observe(result_at(clock() + 2 * SECOND_US))
            events.observe(event)
            assert (await events.delete("a")).timestamp_us == clock() + 2 * SECOND_US + 1
            events.observe(result_at(clock() + 3 * SECOND_US))
            assert (await events.move_marks(0, [("m", 1, 1)])).timestamp_us == clock() + 3 * SECOND_US + 1
            for wrong in (None, 5, "now", tuple(event), event._replace(timestamp_us=2**63)):
                with pytest.raises(InvalidRequest):
                    events.observe(wrong)

    async def test_a_timer_that_is_set_with_marks_is_later_than_what_was_observed(
        self, backend: RepositoryBackend
    ) -> None:
        clock, timer = Clock(), Timer("t", timedelta(days=1), new()[0])
        async with backend.make(clock=clock) as events:
            events.observe(result_at(clock() + SECOND_US))
            result = await events.append("a", [], timers=[timer], marks=[Mark("m", 1, 1)])
            assert result.timestamp_us > clock() + SECOND_US

    async def test_an_observation_far_ahead_fails_one_append_and_dates_nothing(
        self, backend: RepositoryBackend
    ) -> None:
        clock = Clock()
        async with backend.make(clock=clock) as events:
            for ahead_s in (86_400, 86_400, 3600):
                events.observe(result_at(clock() + ahead_s * SECOND_US))
                with pytest.raises(TimestampAhead):
                    await events.append("a", new())
                assert (await events.append("a", new())).timestamp_us < clock() + 10
            assert len(await events.read_stream("a")) == 3

    async def test_no_timestamp_blocks_a_deletion_or_a_mark(
        self, backend: RepositoryBackend, caplog: pytest.LogCaptureFixture
    ) -> None:
        clock = Clock()
        async with backend.make(clock=clock) as events:
            await events.append("a", new())
            events.observe(result_at(clock() + 3600 * SECOND_US))
            assert (await events.erase("a")).timestamp_us < clock() + 10
            events.observe(result_at(clock() + 3600 * SECOND_US))
            assert (await events.move_marks(0, [("m", 1, 1)])).timestamp_us < clock() + 10
        assert [record.levelname for record in caplog.records if record.name == "allsource.clock"] == [
            "WARNING"
        ] * 2

    async def test_repeated_observations_do_not_move_the_limit(self, backend: RepositoryBackend) -> None:
        clock = Clock()
        async with backend.make(clock=clock) as events:
            events.observe(result_at(clock() + AHEAD_MAX_US))
            newest_us = (await events.append("a", new())).timestamp_us
            events.observe(result_at(newest_us + AHEAD_MAX_US))
            with pytest.raises(TimestampAhead):
                await events.append("a", new(), timeout_s=5)

    async def test_an_imported_time_is_kept_whatever_was_observed(self, backend: RepositoryBackend) -> None:
        clock, past = Clock(), BEGIN - timedelta(days=1)
        async with backend.make(clock=clock) as events:
            events.observe(result_at(clock() + 3600 * SECOND_US))
            result = await events.append_many([("a", new(), "any")], timestamp=past)
            assert result.timestamp_us == as_microseconds(past)


class EmbeddedClockContract:
    """What holds only without a cluster, whose leaders limit every timestamp."""

    async def test_effects_stay_later_after_the_clock_has_stepped_back_a_day(
        self, backend: RepositoryBackend
    ) -> None:
        clock = Clock()
        async with backend.make(clock=clock) as events:
            results = [await events.append(STREAMS[0], new())]
            clock.now -= timedelta(days=1)
            events.observe(result_at(results[0].timestamp_us + 3600 * SECOND_US))
            with pytest.raises(TimestampAhead):
                await events.append(STREAMS[1], new())
            results.append(await events.append(STREAMS[1], new()))
        if backend.reopens():
            async with backend.make(clock=clock) as events:
                await events.read_stream(STREAMS[1])
                results.append(await events.append(STREAMS[2], new()))
        assert all(a.timestamp_us + 1 == b.timestamp_us for a, b in pairwise(results))
