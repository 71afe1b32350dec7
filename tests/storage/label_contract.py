"""The part of the repository contract about reading and erasing by label."""

import pickle
from datetime import timedelta
from random import Random

import pytest

from allsource import EventStreamRepository
from allsource.storage.model.answers import StreamAppend
from allsource.storage.model.batches import StoredBatch
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import BINARY, Event, NewEvent
from allsource.storage.model.labels import Match
from allsource.storage.model.partition import partition_of
from tests.seeds import draw_seed
from tests.storage.repository_backend import new

STREAMS = ["a", "b", "c", "d", "e{t}", "f{t}", "g{u}"]
LABELS = ["red", "green", "blue", "größe:1"]
TYPES = ["A", "B", "C"]


async def fill(events: EventStreamRepository, random: Random) -> list[Event]:
    """Append labelled parts of mixed types, and remove some events. Returns what is left, in the order of
    `find`."""
    labels: dict[bytes, tuple[str, ...]] = {}
    for stream in [*STREAMS, *random.choices(STREAMS, k=40)]:
        part = [NewEvent.json(random.choice(TYPES), 1) for _ in range(random.randint(1, 4))]
        chosen = tuple(random.sample(LABELS, random.randint(0, 3)))
        await events.append(stream, part, labels=chosen)
        labels |= {event.id: chosen for event in part}
    for stream in ("a", "e{t}"):
        last = await events.get_watermark(stream)
        await events.erase(stream, random.sample(range(1, last + 1), (last + 1) // 2))
    for stream in ("b", "f{t}"):
        await events.truncate(stream, 1 + await events.get_watermark(stream) // 2)
    await events.delete("c")
    left = [event async for event in events.scan()]
    assert [event.labels for event in left] == [() if event.erased else labels[event.id] for event in left]
    return sorted(left, key=lambda event: (event.timestamp_us, event.partition, event.position))


def is_match(event: Event, item: Match) -> bool:
    has_type = not item.types or event.type in item.types
    return not event.erased and has_type and set(item.labels) <= set(event.labels)


class LabelContract:
    """A part of `RepositoryContract`."""

    async def test_every_read_returns_the_labels(self, events: EventStreamRepository) -> None:
        await events.append(
            StreamAppend("a{t}", new(300), labels=["x", "y"]), StreamAppend("b{t}", new(1), labels=["z"])
        )
        await events.append("a{t}", new(1))
        await events.erase("a{t}", [2])
        wanted = [("x", "y"), (), *[("x", "y")] * 298, ("z",), ()]
        async with events.subscribe(tag="t") as subscription:
            following = aiter(subscription)
            delivered = [await anext(following) for _ in wanted]
        for read in (
            await events.read_tag("t"),
            (await events.read_tag("t", backward=True))[::-1],
            await events.read_partition(partition_of("a{t}")),
            [event async for event in events.scan()],
            pickle.loads(pickle.dumps(delivered)),
        ):
            assert [event.labels for event in read] == wanted
        assert [event.labels for event in await events.read_stream("a{t}")] == [*wanted[:-2], ()]
        for _ in range(4):  # a node caches a stream that is read repeatedly
            await events.append("b{t}", new(1), labels=["z"])
            for _ in range(2):
                assert {event.labels for event in await events.read_stream("b{t}")} == {("z",)}

    async def test_find_returns_what_a_filtered_scan_would(self, events: EventStreamRepository) -> None:
        seed = draw_seed()
        stored = await fill(events, random := Random(seed))
        for _ in range(30):
            item = Match(
                random.sample(LABELS, random.randint(1, 2)),
                random.sample(TYPES, random.randint(0, 2)) or (),
            )
            not_types, tag = random.sample(TYPES, random.randint(0, 1)), random.choice([None, None, "t"])
            since, until = (random.choice([None, random.choice(stored).timestamp]) for _ in range(2))
            backward, limit = random.random() < 0.5, random.choice([None, None, 1, 5])
            wanted = [
                event
                for event in (stored[::-1] if backward else stored)
                if is_match(event, item) and event.type not in not_types
                if tag is None or f"{{{tag}}}" in event.stream
                if (since or event.timestamp) <= event.timestamp <= (until or event.timestamp)
            ]
            found = events.find(
                labels=item.labels,
                types=item.types,
                not_types=not_types,
                tag=tag,
                since=since,
                until=until,
                backward=backward,
                limit=limit,
                page=random.choice([1, 3, 100]),
            )
            assert [(event, event.labels) async for event in found] == [
                (event, event.labels) for event in wanted[:limit]
            ]
        later = stored[-1].timestamp + timedelta(seconds=1)
        assert [event async for event in events.find(["red"], since=later)] == []
        assert [event async for event in events.find(["unused"])] == []

    async def test_a_query_returns_the_events_that_match_any_item(
        self, events: EventStreamRepository
    ) -> None:
        seed = draw_seed()
        random = Random(seed)
        stored = [event for event in await fill(events, random) if "{t}" in event.stream]
        last = (await events.append("e{t}", new(1))).tag_number
        await events.erase("e{t}", [await events.get_watermark("e{t}")])
        for _ in range(30):
            query = [
                Match(
                    random.sample(LABELS, random.choice([0, 1, 1, 2])) or (),
                    random.sample(TYPES, random.randint(0, 2)) or (),
                )
                for _ in range(random.randint(1, 3))
            ]
            wanted = [event for event in stored if any(is_match(event, item) for item in query)]
            page = await events.read_tag("t", query=query)
            assert (page.events, page.last_number, page.next_from) == (wanted, last, 0)
            newest = await events.read_tag("t", query=query, backward=True, limit=2)
            assert (newest.events, newest.last_number) == (wanted[::-1][:2], last)
            seen, start = [], 1
            while start:
                page = await events.read_tag("t", query=query, from_number=start, limit=3)
                seen, start = seen + page.events, page.next_from
                assert seen == [event for event in wanted if event.tag_number <= page.last_number]
            assert (seen, page.last_number) == (wanted, last)
        unused = await events.read_tag("unused", query=Match(["red"]))
        assert (unused.events, unused.last_number) == ([], 0)

    async def test_a_tag_has_no_default_limit(self, events: EventStreamRepository) -> None:
        await events.append("a{t}", new(1000), labels=["x"])
        await events.append("a{t}", new(5), labels=["x"])
        page = await events.read_tag("t", query=[Match(["x"])])
        assert (len(page.events), page.last_number) == (1005, 1005)
        plain = await events.read_tag("t")
        assert len(plain) == 1005
        with pytest.raises(AttributeError, match="query="):
            _ = plain.last_number

    async def test_erase_by_label(self, events: EventStreamRepository) -> None:
        seed = draw_seed()
        await fill(events, Random(seed))
        await events.append("d", new(2), labels=["green", "red"])
        before = [event async for event in events.scan()]
        doomed = [event for event in before if is_match(event, Match(["red", "green"]))]
        planned = await events.erase_by_label(["red", "green"], dry_run=True)
        assert (planned.events, set(planned.streams)) == (len(doomed), {event.stream for event in doomed})
        assert [event async for event in events.scan()] == before
        assert await events.erase_by_label(["red", "green"]) == planned
        assert not planned.is_restricted
        assert [(event.id, event.erased, event.labels) async for event in events.scan()] == [
            (event.id, True, ()) if event in doomed else (event.id, event.erased, event.labels)
            for event in before
        ]
        assert (await events.erase_by_label(["red", "green"])).streams == {}

    async def test_the_copy_of_an_erased_event_cannot_get_labels(
        self, events: EventStreamRepository
    ) -> None:
        await events.append("a", new(300))
        await events.erase("a", [300])
        copies = StoredBatch.of_events(await events.read_stream("a")).with_new_ids()
        for part in (copies, copies[-1:]):  # compressed, and not
            with pytest.raises(InvalidRequest):
                await events.append("b", part, labels=["x"])
        await events.append(StreamAppend("b", copies[:-1], labels=["x"]), StreamAppend("b", copies[-1:]))
        await events.append("b", NewEvent("T", b"\xc4\x00\xc4\x00\x00", encoding=BINARY), labels=["x"])
        assert (await events.erase_by_label(["x"])).events == 300

    async def test_bad_arguments_of_reads_by_label(self, events: EventStreamRepository) -> None:
        for labels in ([], None, "red", [""], [7]):
            with pytest.raises(InvalidRequest):
                events.find(labels)
            with pytest.raises(InvalidRequest):
                await events.erase_by_label(labels)
        for options in ({"tag": ""}, {"limit": 0}, {"page": 0}, {"backward": 1}, {"since": 5}):
            with pytest.raises(InvalidRequest):
                events.find(["red"], **options)
        for options in (
            {"query": ["red"]},
            {"query": []},
            {"query": Match(), "types": ["A"]},
            {"query": Match(), "not_types": ["A"]},
        ):
            with pytest.raises(InvalidRequest):
                await events.read_tag("t", **options)
