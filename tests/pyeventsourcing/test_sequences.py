"""Originator versions mapped onto streams: they are unique, ordered where required, and found by reads."""

from collections.abc import AsyncIterator
from random import Random
from typing import Any

import pytest
from eventsourcing.persistence import StoredEvent

from allsource import EventStreamRepository, InMemoryEventStreamRepository
from allsource.eventsourcing.library import IntegrityError
from allsource.eventsourcing.mapping import versions_of
from allsource.eventsourcing.sequences import Range, Sequences
from allsource.storage.model.events import Event, NewEvent
from tests.pyeventsourcing.events import stored


@pytest.fixture
async def events() -> AsyncIterator[EventStreamRepository]:
    async with InMemoryEventStreamRepository() as repository:
        yield repository


def in_order() -> Sequences:
    return Sequences("Shop", may_come_late=False)


def snapshots() -> Sequences:
    return Sequences("Shop/snapshots", may_come_late=True)


async def versions(events: EventStreamRepository, sequences: Sequences, wanted: Range) -> list[int]:
    return [versions_of(event).version for event in await sequences.select(events, "a", wanted)]


async def test_events_of_several_originators_keep_their_order(events: EventStreamRepository) -> None:
    sequences = in_order()
    assert await sequences.insert(events, [stored("a", 1), stored("b", 0), stored("a", 2)]) == [1, 2, 3]
    assert await sequences.insert(events, [stored("b", 1)]) == [4]
    found = await events.read_tag("Shop")
    assert [(event.stream, event.metadata_json()["originator_version"]) for event in found] == [
        ("{Shop}/a", 1),
        ("{Shop}/b", 0),
        ("{Shop}/a", 2),
        ("{Shop}/b", 1),
    ]


async def test_a_stale_cached_version_causes_a_reread(events: EventStreamRepository) -> None:
    """Two processes have separate caches. Neither loses an event or uses a version twice."""
    mine, yours = in_order(), in_order()
    await mine.insert(events, [stored("a", 0)])
    assert await yours.insert(events, [stored("a", 1)]) == [2], "guessed to be the first, and it was not"
    assert await mine.insert(events, [stored("a", 2)]) == [3]
    with pytest.raises(IntegrityError, match="version 2 of"):
        await yours.insert(events, [stored("a", 2)])
    with pytest.raises(IntegrityError, match="version 0 of"):
        await in_order().insert(events, [stored("b", 0), stored("a", 0)])
    assert await versions(events, mine, Range()) == [0, 1, 2]
    assert await versions(events, mine, Range(gt=0)) == [1, 2]


async def test_a_version_cached_from_another_store_rejects_nothing(events: EventStreamRepository) -> None:
    """This happens in a forked child, whose in-memory store starts empty."""
    sequences = in_order()
    await sequences.insert(events, [stored("a", 1), stored("a", 2)])
    async with InMemoryEventStreamRepository() as empty:
        assert await sequences.insert(empty, [stored("a", 1)]) == [1]


@pytest.mark.parametrize("make", [in_order, snapshots])
async def test_a_duplicate_version_in_one_call_is_rejected(
    events: EventStreamRepository, make: type
) -> None:
    with pytest.raises(IntegrityError):
        await make().insert(events, [stored("a", 1), stored("a", 1)])
    assert await events.count_streams() == 0


async def test_a_foreign_event_takes_its_stream_version(
    events: EventStreamRepository,
) -> None:
    """An event appended directly to the same stream does not hide later events."""
    await events.append_to_stream("{Shop}/a", NewEvent.json("Repaired"))
    sequences = in_order()
    with pytest.raises(IntegrityError):
        await sequences.insert(events, [stored("a", 1)])
    assert await sequences.insert(events, [stored("a", 2)]) == [2]
    assert await versions(events, sequences, Range()) == [1, 2]


class Counting(InMemoryEventStreamRepository):
    """Counts the events that stream reads return."""

    given = 0

    async def read_stream(self, *arguments: Any, **options: Any) -> list[Event]:
        found = await super().read_stream(*arguments, **options)
        self.given += len(found)
        return found


@pytest.mark.parametrize(
    ("make", "wanted", "most"),
    [
        (snapshots, Range(desc=True, most=1), 1),  # as when loading an aggregate
        (in_order, Range(gt=98), 4),  # as when updating a cached aggregate
        (in_order, Range(lte=3), 4),
        (in_order, Range(lte=3, desc=True, most=1), 2),
        (in_order, Range(gt=50, most=2), 4),
    ],
)
async def test_few_unneeded_events_are_read(make: Any, wanted: Range, most: int) -> None:
    async with Counting() as events:
        await make().insert(events, [stored("a", version) for version in range(1, 101)])
        assert await versions(events, make(), wanted) == chosen(list(range(1, 101)), wanted)
        assert events.given <= most


def ranges(random: Random) -> Range:
    def some() -> int | None:
        return random.choice((None, random.randint(-1, 25)))

    return Range(some(), some(), random.random() < 0.5, random.choice((None, 0, 1, 2, 5)))


def chosen(there: list[int], wanted: Range) -> list[int]:
    """The same selection applied to a list, as the reference model."""
    found = [version for version in sorted(there, reverse=wanted.desc) if wanted.holds(version)]
    return found[: wanted.most]


@pytest.mark.parametrize("late", [False, True])
@pytest.mark.parametrize("seed", range(12))
async def test_any_range_of_any_history_equals_the_model(
    events: EventStreamRepository, seed: int, late: bool
) -> None:
    """Histories have gaps, start at any version, and are written through two caches, one of them always
    stale."""
    random = Random(seed)
    recorders = [snapshots(), snapshots()] if late else [in_order(), in_order()]
    there: list[int] = []
    for _ in range(60):
        recorder = random.choice(recorders)
        if random.random() < 0.5:
            new: list[StoredEvent] = []
            after = max(there, default=random.choice((-1, 0, 0, 7)))
            for _ in range(random.randint(1, 3)):
                after = random.randint(0, 20) if random.random() < 0.3 else after + 1
                new.append(stored("a", after))
            wanted = [one.originator_version for one in new]
            is_free = len({*there, *wanted}) == len(there) + len(wanted)
            is_in_order = wanted == sorted(wanted) and min(wanted) > max(there, default=-1)
            if is_free and (late or is_in_order):
                await recorder.insert(events, new)
                there += wanted
            else:
                with pytest.raises(IntegrityError):
                    await recorder.insert(events, new)
        else:
            wanted_range = ranges(random)
            found = await versions(events, recorder, wanted_range)
            assert found == chosen(there, wanted_range), f"{wanted_range} of {there}"
