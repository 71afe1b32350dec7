"""The deletion contract: what `truncate`, `delete`, `erase` and retention policies do in every repository.

Most tests run three times: while the store still holds the deleted events, after scavenging has removed
their data, and after the deduplication window has passed and scavenging has removed their ids too.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from datetime import UTC, datetime, timedelta
from random import Random
from typing import Any

import pytest

from allsource import EventStreamRepository
from allsource.common.appending.outputs import batch_handler
from allsource.common.subscriptions.subscription import Subscription
from allsource.storage.model.answers import Removals, StreamAppend, removals_of
from allsource.storage.model.deletion.deletions import record_of
from allsource.storage.model.deletion.retention import RetentionPolicy
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import (
    EventIdConflict,
    EventsDeleted,
    InvalidRequest,
    NotFound,
    StreamDeleted,
    WrongExpectedTag,
    WrongExpectedVersion,
)
from allsource.storage.model.events import BINARY, Event, NewEvent
from allsource.storage.model.partition import PARTITION_COUNT, deletions_stream, partition_of
from allsource.storage.model.reads.notices import Notice
from allsource.storage.model.stream_names.snapshots import stream_of_snapshots
from allsource.storage.reading import taking
from tests.seeds import draw_seed
from tests.storage.following_contract import PATIENCE_S, numbers, payloads, take
from tests.storage.repository_backend import Clock, RepositoryBackend
from tests.support.snapshots import snapshots_of

A, B = "a{t}", "b{t}"
"""Two streams with one tag, and therefore in one partition."""
PARTITION = partition_of(A)

Scavenge = Callable[[EventStreamRepository], Awaitable[object]]


class Store:
    """An open repository, its clock, and how far the test scavenges it."""

    def __init__(self, events: EventStreamRepository, clock: Clock, stage: str, scavenge: Scavenge) -> None:
        self._scavenge = scavenge
        self.events = events
        self.clock = clock
        self.stage = stage

    def tick(self) -> datetime:
        """Advance the clock, and return the time before."""
        before = self.clock.now
        self.clock.now += timedelta(seconds=1)
        return before

    async def settle(self) -> None:
        """Scavenge as far as the stage says."""
        if self.stage == "forgotten":
            self.clock.now += timedelta(hours=25)
        if self.stage != "hidden":
            await self._scavenge(self.events)

    async def fill(self, stream: str, *counts: int) -> None:
        """Make one append for each count. The data of the events counts from 1."""
        done = 0
        for count in counts:
            await self.events.append(stream, numbers(done + 1, done + count))
            done += count


def versions(events: list[Event]) -> list[int]:
    return [event.version for event in events]


def positions(events: list[Event]) -> list[int]:
    return [event.position for event in events]


async def catch_up(subscription: Subscription) -> tuple[list[Event], int]:
    """The stored events of a subscription, and the number of deleted ones that it passed."""
    found: list[Event] = []
    deleted = 0
    async with asyncio.timeout(PATIENCE_S), subscription:
        async for batch in subscription.batches():
            found += batch.events
            deleted += batch.deleted
            if batch.caught_up:
                break
    return found, deleted


class DeletionContract:
    """A backend's test module subclasses this and supplies a `backend` fixture."""

    @pytest.fixture
    def scavenge(self) -> Scavenge:
        """Scavenges a repository's store completely."""
        return lambda events: events.scavenge()

    @pytest.fixture(params=["hidden", "cleared", "forgotten"])
    async def store(
        self, backend: RepositoryBackend, scavenge: Scavenge, request: pytest.FixtureRequest
    ) -> AsyncIterator[Store]:
        clock = Clock()
        # A node scavenges by the real clock, so only the last stage may lie outside its window.
        clock.now = datetime.now(UTC) - timedelta(days=30 if request.param == "forgotten" else 0)
        async with backend.make(clock=clock) as events:
            yield Store(events, clock, request.param, scavenge)

    @pytest.fixture
    async def events(self, backend: RepositoryBackend) -> AsyncIterator[EventStreamRepository]:
        async with backend.make() as events:
            yield events

    # -- the three operations

    async def test_a_stream_can_have_any_number_of_erased_ranges(self, store: Store) -> None:
        events, count = store.events, 6000
        await events.append(A, numbers(1, 1), labels=["first"])
        await events.append(A, numbers(2, count))
        erased: set[int] = set()
        seen = {removals_of(await events.stream_info(A))}
        for chosen in (range(1, count, 6), range(3, count, 6), [4], range(5, count, 12), [count]):
            await events.erase(A, chosen)
            erased.update(chosen)
            seen.add(removals_of(await events.stream_info(A)))
        assert len(seen) == 6
        await store.settle()
        assert {event.version async for event in events.stream(A) if event.erased} == erased
        assert [event async for event in events.find(["first"])] == []
        noticed, _ = await catch_up(events.subscribe(prefix=A, notices=True))
        notices = [notice for event in noticed if (notice := Notice.of(event))]
        assert {version for notice in notices for run in notice.erased for version in run} == erased
        await events.truncate(A, 3000)
        await store.settle()
        left = {event.version async for event in events.scan() if event.erased}
        assert left == {version for version in erased if version >= 3000}

    @pytest.mark.parametrize("removal", ["erase", "truncate"])
    async def test_a_retry_is_compared_with_the_labels_that_are_left(
        self, store: Store, removal: str
    ) -> None:
        events, gone, partly = store.events, numbers(1, 2), numbers(3, 4)
        await events.append(A, gone, labels=["x"])
        await events.append(A, partly, labels=["x"])
        await (events.erase(A, [1, 2, 3]) if removal == "erase" else events.truncate(A, 4))
        await store.settle()
        assert (await events.append(A, partly, labels=["x"])).duplicate
        with pytest.raises(EventIdConflict):
            await events.append(A, partly, labels=["y"])
        if store.stage != "forgotten":
            assert (await events.append(A, gone, labels=["x"])).duplicate
        if store.stage == "cleared":
            assert (await events.append(A, gone, labels=["y"])).duplicate

    async def test_a_truncated_stream_begins_later_and_continues(self, store: Store) -> None:
        events = store.events
        await store.fill(A, 1, 2, 2, 3, 2)
        created = (await events.stream_info(A)).created_us
        store.tick()
        await events.truncate(A, 7)  # in the middle of an append
        await events.truncate(A, 3)  # restores nothing
        await store.settle()
        assert payloads(await events.read_stream(A)) == [7, 8, 9, 10]
        assert versions(await events.read_stream(A, from_version=2, limit=2)) == [7, 8]
        assert versions(await events.read_stream(A, backward=True)) == [10, 9, 8, 7]
        assert await events.read_stream(A, from_version=6, backward=True) == []
        assert [event.version async for event in events.stream(A, backward=True)] == [10, 9, 8, 7]
        info = await events.stream_info(A)
        assert (info.first_version, info.current_version, info.created_us) == (7, 10, created)
        assert await events.verify_gapless(A)
        assert (await events.append(A, numbers(11, 11), 10)).streams[0].first_version == 11

    async def test_a_record_names_the_types_of_the_deleted_events(
        self, events: EventStreamRepository, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(taking, "STEP_WORK", 1)  # each append takes a step

        async def taken() -> set[tuple[Any, ...]]:
            records = deletions_stream(PARTITION, PARTITION_COUNT)
            [record] = await events.read_stream(records, limit=1, backward=True)
            found = record_of(record.data, record.metadata)[1].taken or ()
            return {(each.type, each.first, each.last, each.erased, each.deleted_in) for each in found}

        for types in ("XYX", "Y", "XZ"):
            await events.append(A, [NewEvent.json(each, 1) for each in types])
        await events.erase(A, [2])
        await events.truncate(A, before=6)
        assert await taken() == {("X", 1, 5, False, 0), ("Y", 2, 2, True, 0), ("Y", 4, 4, False, 0)}
        await events.delete(A)
        await events.erase(A)
        assert await taken() == {("X", 1, 5, True, 3), ("Y", 2, 4, True, 3), ("Z", 6, 6, True, 3)}

    async def test_a_stream_truncated_to_nothing_still_exists(self, store: Store) -> None:
        events = store.events
        await store.fill(A, 1, 1, 1, 1)
        await events.truncate(A, 5)
        await store.settle()
        assert await events.read_stream(A) == await events.read_stream(A, backward=True) == []
        assert [(one.first_version, one.current_version) for one in await events.list_streams()] == [(5, 4)]
        assert await events.verify_gapless(A)
        with pytest.raises(WrongExpectedVersion):
            await events.append(A, numbers(5, 5), "no_stream")
        await events.append(A, numbers(5, 5), 4)
        assert versions(await events.read_stream(A)) == [5]

    async def test_a_deleted_stream_reopens_after_its_old_head(self, store: Store) -> None:
        events = store.events
        await store.fill(A, 1, 1, 2)
        await events.delete(A)
        await store.settle()
        for read in (events.read_stream, events.stream_info, events.load_stream, events.verify_gapless):
            with pytest.raises(NotFound):
                await read(A)
        for stale in (4, 2, "exists"):
            with pytest.raises(WrongExpectedVersion):
                await events.append(A, numbers(0, 0), stale)
        assert (await events.append(A, numbers(5, 6), "no_stream")).streams[0].first_version == 5
        assert versions(await events.read_stream(A)) == [5, 6]
        assert (await events.stream_info(A)).first_version == 5
        with pytest.raises(WrongExpectedVersion):
            await events.append(A, numbers(0, 0), 4)
        await events.delete(A, expected_version=6)
        await store.settle()
        assert (await events.append(A, numbers(7, 7), "any")).streams[0].first_version == 7
        assert payloads(await events.read_stream(A)) == [7]

    async def test_a_tombstone_refuses_reads_and_appends(self, store: Store) -> None:
        events = store.events
        await store.fill(A, 1, 1, 1)
        await events.delete(A, forever=True)
        await events.delete(A)  # does not lift the tombstone
        await store.settle()
        for read in (events.read_stream, events.stream_info, events.get_or_create_stream):
            with pytest.raises(StreamDeleted):
                await read(A)
        for expected in ("any", "no_stream", 3):
            with pytest.raises(StreamDeleted):
                await events.append(A, numbers(0, 0), expected)
        with pytest.raises(StreamDeleted):
            await events.append(StreamAppend(B, numbers(0, 0)), StreamAppend(A, numbers(0, 0)))
        with pytest.raises(StreamDeleted):
            await catch_up(events.subscribe(stream=A))
        assert await events.list_streams() == []

    async def test_erased_events_keep_everything_but_data_and_metadata(self, store: Store) -> None:
        events = store.events
        await events.append(A, [NewEvent.json("Named", "Ada" * 2000, {"by": "me"}) for _ in range(3)])
        await events.append(A, NewEvent("Photo", b"\x00\xff", b"\x01", BINARY))
        before = await events.read_stream(A)
        await events.erase(A, [2, 4])
        await store.settle()
        after = await events.read_stream(A)
        assert [event.erased for event in after] == [False, True, False, True]
        assert after[::2] == before[::2]
        for old, new in zip(before[1::2], after[1::2], strict=True):
            assert new == old._replace(data=b"", metadata=b"", encoding=new.encoding)
        assert await events.read_partition(PARTITION) == await events.read_tag("t") == after
        assert await events.read_stream(A, backward=True) == after[::-1]
        assert await events.read_partition(PARTITION, types=["Photo"]) == after[3:]
        assert await catch_up(events.subscribe(stream=A)) == (after, 0)
        await events.erase(A)
        await events.append(A, numbers(5, 5), 4)
        await store.settle()
        assert [event.erased for event in await events.read_stream(A)] == [True] * 4 + [False]

    async def test_a_refused_deletion_changes_nothing(self, events: EventStreamRepository) -> None:
        await events.append(A, numbers(1, 3))
        before = await events.read_partition(PARTITION)
        for error, call in [
            (WrongExpectedVersion, lambda: events.truncate(A, 2, expected_version=2)),
            (WrongExpectedVersion, lambda: events.delete(A, expected_version="no_stream")),
            (WrongExpectedVersion, lambda: events.erase(A, expected_version=4)),
            (InvalidRequest, lambda: events.truncate(A, 5)),
            (InvalidRequest, lambda: events.truncate(A, 0)),
            (InvalidRequest, lambda: events.erase(A, [1, 4])),
            (InvalidRequest, lambda: events.erase(A, [])),
            (InvalidRequest, lambda: events.delete("$cluster")),
            (NotFound, lambda: events.delete(B)),
            (NotFound, lambda: events.truncate(B, 1)),
            (NotFound, lambda: events.erase(B)),
        ]:
            with pytest.raises(error):
                await call()
        assert await events.read_partition(PARTITION) == before
        assert (await events.append(A, numbers(4, 4), 3)).first_position == 4

    async def test_a_deletion_and_an_append_cannot_both_win(self, events: EventStreamRepository) -> None:
        await events.append(A, numbers(1, 1))
        deleted, appended = await asyncio.gather(
            events.delete(A, expected_version=1), events.append(A, numbers(2, 2), 1), return_exceptions=True
        )
        assert isinstance(deleted, WrongExpectedVersion) != isinstance(appended, WrongExpectedVersion)

    async def test_stream_info_tells_a_truncated_stream_from_a_reopened_one(
        self, events: EventStreamRepository
    ) -> None:
        async def removals() -> Removals:
            return removals_of(await events.stream_info(A))

        await events.append(A, numbers(1, 5))
        assert await removals() == Removals()
        await events.erase(A, [1, 3, 4])
        assert await removals() == Removals(1, False, 3)
        await events.truncate(A, 2)
        assert await removals() == Removals(2, True, 2)
        await events.delete(A)
        with pytest.raises(NotFound) as missing:
            await removals()
        assert missing.value.details["deleted_at"] == 5
        await events.append(A, numbers(6, 6))
        assert await removals() == Removals(6, False, 0)

    @pytest.mark.parametrize("before", [140, 151])
    async def test_an_iteration_that_a_truncation_overtakes_fails(
        self, events: EventStreamRepository, before: int
    ) -> None:
        await events.append(A, numbers(1, 150))
        iteration = events.stream(A, page=20)
        await anext(iteration)
        await events.truncate(A, before)
        with pytest.raises(EventsDeleted):
            _ = [event async for event in iteration]

    # -- retries

    @pytest.mark.parametrize("scavenges", [False, True])
    @pytest.mark.regression
    async def test_a_late_retry_brings_nothing_back(
        self, events: EventStreamRepository, scavenge: Scavenge, scavenges: bool
    ) -> None:
        sent = [(stream, numbers(1, 2)) for stream in ("deleted", "truncated", "erased") for _ in range(3)]
        results = [await events.append(stream, batch) for stream, batch in sent]
        await events.delete("deleted")
        await events.truncate("truncated", 6)
        await events.erase("erased", [2, 3, 4])
        if scavenges:
            await scavenge(events)
        before = [event async for event in events.read_all()]
        assert len(before) == 7
        for (stream, batch), result in zip(sent, results, strict=True):
            assert await events.append(stream, batch) == result._replace(duplicate=True)
        assert [event async for event in events.read_all()] == before

    @pytest.mark.parametrize("reused", [0, 1, 2])
    async def test_a_deleted_id_with_another_type_is_not_a_duplicate(
        self, store: Store, reused: int
    ) -> None:
        events, sent = store.events, numbers(1, 3)
        for event in sent:
            await events.append(A, event)
        await events.delete(A)
        await store.settle()
        other = NewEvent.json("Other", id=sent[reused].id)
        if store.stage == "forgotten":
            assert (await events.append(A, other, "no_stream")).streams[0].first_version == 4
        else:
            with pytest.raises(EventIdConflict):
                await events.append(A, other, "no_stream")

    @pytest.mark.parametrize("scavenges", [False, True])
    async def test_deleted_ids_are_free_after_the_window(self, store: Store, scavenges: bool) -> None:
        events = store.events
        sent = [NewEvent.json("T", "old") for _ in range(3)]
        for event in sent:
            await events.append(A, event)
        await events.delete(A)
        ids = [event.id for event in sent]
        assert list(await events.lookup(A, ids)) == ids
        if scavenges:
            await store.settle()
        store.clock.now += timedelta(hours=25)
        assert await events.lookup(A, ids) == {}
        again = [NewEvent.json("T", "new", id=event.id) for event in sent]
        results = [await events.append(A, event) for event in again]
        await store.settle()
        assert payloads(await events.read_stream(A)) == ["new"] * 3
        for event, result in zip(again, results, strict=True):
            assert await events.append(A, event) == result._replace(duplicate=True)

    async def test_a_retry_is_recognized_while_any_of_its_events_is_left(self, store: Store) -> None:
        events, own, other = store.events, numbers(1, 3), numbers(4, 5)
        await store.fill(A, 1)
        parts = [(A, own, "any"), (B, other, "any")]
        duplicate = (await events.append_many(parts))._replace(duplicate=True)
        await events.truncate(A, 4)
        await events.delete(B)
        await store.settle()
        assert await events.append_many(parts) == duplicate
        changed = [*own[:2], NewEvent.json(own[2].type, "changed", id=own[2].id)]
        for wrong in ([(A, changed, "any"), parts[1]], parts[1:]):
            with pytest.raises(EventIdConflict):
                await events.append_many(wrong)

    async def test_the_window_begins_when_the_last_event_is_deleted(
        self, backend: RepositoryBackend
    ) -> None:
        clock, sent = Clock(), numbers(1, 3)
        async with backend.make(clock=clock) as events:
            await events.append(A, sent)
            for before in (2, 4):
                await events.truncate(A, before)
                clock.now += timedelta(hours=20)
            assert (await events.append(A, sent)).duplicate

    @pytest.mark.parametrize("size", [1, 2, 3, 6])
    async def test_a_batch_handler_repeats_removed_outputs_in_other_batches(
        self, store: Store, size: int
    ) -> None:
        events, outputs = store.events, numbers(1, 6)
        with batch_handler():
            await events.append(A, outputs[:4])
        await events.truncate(A, 3)
        await events.erase(A, [3])
        await store.settle()
        with batch_handler():
            for at in range(0, 6, size):
                await events.append(A, outputs[at : at + size])
            with pytest.raises(EventIdConflict):
                await events.append(A, [NewEvent.json("Other", id=outputs[0].id)])
        assert payloads(await events.read_stream(A)) == [None, 4, 5, 6]

    # -- other read paths

    async def test_a_page_that_is_full_before_a_partly_deleted_append(self, store: Store) -> None:
        await store.events.append_many([(A, numbers(1, 1), "any"), (B, numbers(2, 6), "any")])
        await store.events.truncate(B, 3)
        await store.settle()
        async with asyncio.timeout(PATIENCE_S):
            assert payloads(await store.events.read_partition(PARTITION, limit=1)) == [1]

    async def test_tags_skip_deleted_events_and_reuse_no_number(self, store: Store) -> None:
        events = store.events
        for stream in (A, B, A, A, B, A, A, A):
            await events.append(stream, numbers(1, 2))
        await events.delete(A)
        await store.settle()

        async def found(**wanted) -> list[int]:
            return [event.tag_number for event in await events.read_tag("t", **wanted)]

        assert await found() == [3, 4, 9, 10]
        assert await found(from_number=5, limit=1) == [9]
        assert await found(backward=True, limit=3) == [10, 9, 4]
        assert await found(from_number=7, backward=True) == [4, 3]
        assert await found(from_number=11) == []
        assert await found(types=["Even"]) == [4, 10]
        with pytest.raises(WrongExpectedTag):
            await events.append(B, numbers(0, 0), expected_tag=10)
        assert (await events.append(B, numbers(0, 0), expected_tag=16)).tag_number == 17

    async def test_as_of_shows_no_deleted_data(self, store: Store) -> None:
        events, times = store.events, []
        for number in range(1, 7):
            await events.append(A, numbers(number, number))
            times.append(store.tick())
        await events.truncate(A, 4)
        await events.erase(A, [5])
        await store.settle()
        assert await events.read_stream(A, as_of=times[2]) == []
        assert await events.read_stream(A, as_of=times[1], backward=True) == []
        assert payloads(await events.read_stream(A, as_of=times[4])) == [4, None]
        assert versions(await events.read_stream(A, as_of=times[4], backward=True)) == [5, 4]
        assert (await events.load_stream(A, as_of=times[3])).current_version == 4
        with pytest.raises(NotFound):
            await events.load_stream(A, as_of=times[2])

    async def test_partition_reads_skip_deleted_events_and_records(self, store: Store) -> None:
        events, times = store.events, []
        for stream in (A, B, A, A, A, B, A, A, A):
            await events.append(stream, numbers(1, 2))
            times.append(store.tick())
        await events.delete(A)
        await store.settle()

        async def found(**wanted) -> list[int]:
            return positions(await events.read_partition(PARTITION, **wanted))

        live = [3, 4, 11, 12]
        for start in range(1, 22):
            assert await found(from_position=start, limit=2) == [one for one in live if one >= start][:2]
            backward = [one for one in live[::-1] if one <= start]
            assert await found(from_position=start, limit=2, backward=True) == backward[:2]
        assert await found(limit=1, backward=True) == [12]
        assert await found(types=["Odd", "$StreamDeleted"]) == [3, 11]
        assert await found(since=times[3]) == [11, 12]
        assert await found(until=times[3], backward=True) == [4, 3]
        assert await found(since=times[2], until=times[4]) == []
        assert [event.position async for event in events.read_all()] == live
        assert (await events.append(B, numbers(0, 0))).first_position == 20  # the record has position 19

    async def test_listings_and_statistics_count_what_is_left(self, store: Store) -> None:
        events = store.events
        for name in "abcdef":
            await events.append(name + "{t}", numbers(1, 5))
        for name in "abd":
            await events.delete(name + "{t}")
        await events.truncate("c{t}", 4)
        await events.erase("e{t}")
        await store.settle()
        listed = await events.list_streams()
        assert [(one.stream[0], one.first_version) for one in listed] == [("c", 4), ("e", 1), ("f", 1)]
        assert await events.list_streams(limit=2) == listed[:2]
        assert await events.get_streams_by_partition(PARTITION, after="c{t}", limit=1) == listed[1:2]
        assert await events.list_streams(prefix="a") == []
        assert await events.count_streams() == 3
        stats = await events.partition_stats(PARTITION)
        assert (stats.stream_count, stats.total_events, stats.max_events_per_stream) == (3, 12, 5)

    async def test_marks_outlive_the_events_that_moved_them(self, store: Store) -> None:
        events = store.events
        await events.move_marks(PARTITION, [Mark("reader", 1, 0)])
        for position in (2, 3, 4):
            await events.append(A, numbers(0, 0), marks=[Mark("reader", position, 0)])
        await events.append(A, numbers(0, 0))
        await events.delete(A)
        await store.settle()
        assert await events.read_mark(PARTITION, "reader") == Mark("reader", 4, 0)

    # -- aggregates

    async def test_aggregates_load_and_save_after_deletions(self, store: Store) -> None:
        events = store.events
        await store.fill(A, 2, 2, 2)
        await events.truncate(A, 4)
        await events.erase(A, [5])
        await store.settle()
        loaded = await events.load_stream(A)
        assert (loaded.first_version, loaded.current_version, len(loaded)) == (4, 6, 3)
        assert [(one.version, one.stored.erased) for one in loaded.events_from(5)] == [
            (5, True),
            (6, False),
        ]
        assert loaded.is_gapless()
        assert loaded.append_event(NewEvent.json("Next")) == 7
        await events.save_stream(loaded)
        await events.truncate(A, 8)
        empty = await events.get_or_create_stream(A)
        assert (empty.first_version, empty.current_version, empty.watermark) == (8, 7, 7)

        await events.delete(A)
        await store.settle()
        loaded.append_event(NewEvent.json("Stale"))
        with pytest.raises(WrongExpectedVersion):
            await events.save_stream(loaded)
        reopened = await events.get_or_create_stream(A)
        for version in (8, 9):
            reopened.append_event(NewEvent.json("Again"))
            await events.save_stream(reopened)
            assert (reopened.first_version, reopened.watermark, reopened.pending) == (8, version, [])
        assert versions(await events.read_stream(A)) == [8, 9]

    # -- snapshots

    @pytest.mark.parametrize("removal", ["erase", "erase_by_label", "truncate", "delete"])
    async def test_a_removal_takes_the_snapshots_of_its_stream(
        self, store: Store, scavenge: Scavenge, removal: str
    ) -> None:
        events, stream, other = store.events, "{Bank}/a", "{Bank}/ab"
        for each in (stream, other):
            await events.append(each, numbers(1, 2), labels=[each])
            for name, snapshot in snapshots_of(each).items():
                await events.append(name, snapshot)
        arguments = {"erase": (stream, [1]), "erase_by_label": ([stream],), "truncate": (stream, 2)}
        await getattr(events, removal)(*arguments.get(removal, (stream,)))
        await scavenge(events)
        left = {event.stream async for event in events.scan() if event.type.endswith("Snapshot")}
        assert left == snapshots_of(other).keys()
        await catch_up(events.subscribe(prefix="{Bank/", on_deleted="raise"))

    # -- subscriptions

    async def test_removed_snapshots_are_not_a_loss(self, store: Store) -> None:
        events, snapshots = store.events, stream_of_snapshots(A, "State", is_scoped=False)
        await store.fill(A, 2)
        await store.fill(snapshots, 1, 1, 1)
        for before in (2, 3):
            await events.truncate(snapshots, before)
        await store.settle()
        for ordered in (False, True):
            found, deleted = await catch_up(events.subscribe(ordered=ordered, on_deleted="raise"))
            assert (len(found), deleted) == (3, 0)
        assert (await catch_up(events.subscribe(stream=snapshots)))[1] == 2

    async def test_subscribers_are_told_what_they_missed(self, store: Store) -> None:
        events = store.events
        await store.fill(A, 1, 2, 2, 1)
        await store.fill(B, 1, 1, 1)
        await events.truncate(A, 5)
        await events.delete(B)
        await store.settle()
        for selection, missed in [({"stream": A}, 4), ({"tag": "t"}, 7), ({"partition": PARTITION}, 7)]:
            found, deleted = await catch_up(events.subscribe(**selection))
            assert (payloads(found), deleted) == ([5, 6], missed)
            with pytest.raises(EventsDeleted):
                await catch_up(events.subscribe(**selection, on_deleted="raise"))
        assert await catch_up(events.subscribe(stream=B)) == ([], 3)

    @pytest.mark.parametrize(
        "selection", [{"tag": "t"}, {"partition": PARTITION}], ids=["tag", "partition"]
    )
    async def test_a_filtered_subscriber_is_told_of_a_deletion_once(
        self, store: Store, selection: dict[str, Any]
    ) -> None:
        events = store.events
        for _ in range(4):
            await events.append(A, NewEvent.json("Other"))
            await events.append_many([(each, NewEvent.json("Wanted"), "any") for each in (A, B)])
        await events.delete(B)
        await store.settle()
        after, seen = "", []
        while seen.count("event") < 4:
            subscription = events.subscribe(**selection, types=["Wanted"], on_deleted="raise", after=after)
            try:
                async with asyncio.timeout(PATIENCE_S), subscription:
                    async for _ in subscription:
                        seen.append("event")
                        if seen.count("event") == 4:
                            break
            except EventsDeleted as error:
                after = error.details["cursor"]
                seen += ["deleted"] * error.details["count"]
        assert seen == ["event", "deleted"] * 3 + ["event"]

    async def test_the_end_does_not_move_back(self, store: Store) -> None:
        events = store.events
        await store.fill(A, 1, 1, 1, 1)
        await events.delete(A)
        await store.settle()
        for selection in ({"stream": A}, {"tag": "t"}, {"partition": PARTITION}):
            async with events.subscribe(**selection, start="end", on_deleted="raise") as subscription:
                appended = await events.append(A, numbers(0, 0))
                assert positions(await take(subscription, 1)) == [appended.first_position]
                assert subscription.trouble is None
            await events.delete(A)
            await store.settle()

    async def test_a_subscription_starts_at_a_time_among_deleted_events(self, store: Store) -> None:
        events, times = store.events, []
        for stream in (A, A, B, A, A, B, A, A):
            await events.append(stream, numbers(0, 0))
            times.append(store.tick())
        await events.delete(A)
        await store.settle()
        for selection in ({"tag": "t"}, {"partition": PARTITION}):
            for start, expected in [(times[1], [3, 6]), (times[3], [6]), (times[7], [])]:
                found, _ = await catch_up(events.subscribe(**selection, start=start))
                assert positions(found) == expected

    async def test_notices_arrive_in_order_only_on_request(self, events: EventStreamRepository) -> None:
        await events.append(A, numbers(1, 2))
        async with (
            events.subscribe(partition=PARTITION, notices=True, on_deleted="raise") as told,
            events.subscribe(partition=PARTITION, on_deleted="raise") as plain,
        ):
            assert payloads(await take(told, 2)) == payloads(await take(plain, 2)) == [1, 2]
            await events.erase(A, [1])
            await events.delete(A)
            await events.append(B, numbers(3, 3))
            found = await take(told, 3)
            assert [event.type for event in found] == ["$EventsErased", "$StreamDeleted", "Odd"]
            assert [event.json()["stream"] for event in found[:2]] == [A, A]
            assert await take(plain, 1) == found[2:]

    # -- retention

    async def test_policies_are_stored_and_replaced(self, events: EventStreamRepository) -> None:
        assert list(await events.retention()) == []
        policies = [RetentionPolicy("log-", max_count=3), RetentionPolicy("metrics-", max_age="30d")]
        await events.set_retention(policies)
        with pytest.raises(InvalidRequest):
            await events.set_retention([{"prefix": "log-"}])
        assert list(await events.retention()) == policies
        assert await events.list_streams() == [event async for event in events.read_all()] == []
        assert await events.count_streams() == 0
        assert await catch_up(events.subscribe()) == ([], 0)
        await events.set_retention([], replacing=policies)
        assert list(await events.retention()) == []

    async def test_concurrent_changes_of_policies_keep_their_order(
        self, events: EventStreamRepository
    ) -> None:
        policies = [RetentionPolicy("log-", max_count=3)]
        await asyncio.gather(events.set_retention(policies), events.set_retention([], replacing=policies))
        assert list(await events.retention()) == []

    async def test_scavenging_applies_the_policies(
        self, backend: RepositoryBackend, scavenge: Scavenge
    ) -> None:
        clock = Clock()
        clock.now = datetime.now(UTC) - timedelta(days=10)
        async with backend.make(clock=clock) as events:
            for stream in ("metrics-1", "metrics-2", "log-1", "order-1"):
                await events.append(stream, numbers(1, 5))
            clock.now = datetime.now(UTC)
            await events.append("metrics-1", numbers(6, 7))
            await events.set_retention(
                [RetentionPolicy("log-", max_count=3), RetentionPolicy("metrics-", max_age="1d")]
            )
            await scavenge(events)
            found = {
                one.stream: versions(await events.read_stream(one.stream))
                for one in await events.list_streams()
            }
            assert found == {
                "log-1": [3, 4, 5],
                "metrics-1": [6, 7],
                "metrics-2": [],
                "order-1": [1, 2, 3, 4, 5],
            }
            records = deletions_stream(partition_of("log-1"), PARTITION_COUNT)
            record = (await events.read_stream(records))[-1]
            assert record_of(record.data, record.metadata)[1].by_retention

    # -- persistence, and everything together

    async def test_deletions_and_policies_survive_a_kill(
        self, backend: RepositoryBackend, scavenge: Scavenge
    ) -> None:
        async with backend.make() as events:
            for stream in ("a", "b", "c"):
                await events.append(stream, numbers(1, 3))
            await events.truncate("a", 3)
            await scavenge(events)
            await events.set_retention([RetentionPolicy("log-", max_count=3)])
            await events.erase("b", [2])
            await events.delete("c", forever=True)
            revived = await backend.kill(events)
        if revived is None:
            return
        async with revived as events:
            assert payloads(await events.read_stream("a")) == [3]
            assert payloads(await events.read_stream("b")) == [1, None, 3]
            assert list(await events.retention()) == [RetentionPolicy("log-", max_count=3)]
            with pytest.raises(StreamDeleted):
                await events.append("c", numbers(4, 4))

    async def test_random_deletions_agree_with_a_model(self, store: Store) -> None:
        seed = draw_seed()
        random, events = Random(seed), store.events
        streams = [A, B, "c{t}"]
        heads = dict.fromkeys(streams, 0)
        live: list[Event] = []
        for step in range(1, 61):
            stream, action = random.choice(streams), random.random()
            if action < 0.7 or not heads[stream]:
                parts = [stream, *random.sample(streams, random.randint(0, 2))]
                result = await events.append_many(
                    [(one, numbers(1, random.randint(1, 3)), "any") for one in parts]
                )
                live += await events.read_partition(PARTITION, from_position=result.first_position)
                heads.update({one.stream: one.last_version for one in result.streams})
            elif action < 0.8:
                version = random.randint(1, heads[stream])
                await events.erase(stream, [version])
                live = [
                    one._replace(data=b"") if (one.stream, one.version) == (stream, version) else one
                    for one in live
                ]
            else:
                before = random.randint(1, heads[stream]) if action < 0.93 else heads[stream] + 1
                await (events.truncate(stream, before) if action < 0.93 else events.delete(stream))
                live = [one for one in live if one.stream != stream or one.version >= before]
            if step % 20 == 0:
                await store.settle()
                assert await events.read_partition(PARTITION) == await events.read_tag("t") == live
                assert await events.read_partition(PARTITION, backward=True) == live[::-1]
                assert await events.read_tag("t", backward=True) == live[::-1]
                assert await catch_up(events.subscribe(tag="t")) == (live, sum(heads.values()) - len(live))
                for one in await events.list_streams():
                    assert await events.read_stream(one.stream) == [
                        e for e in live if e.stream == one.stream
                    ]
