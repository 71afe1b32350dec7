"""The contract of ordered reading, for every repository, the client and the blocking forms.

Each test has a prefix of its own, so the tests can share a store.
"""

from typing import Any
from uuid import uuid4

import pytest

from allsource.storage.model.errors import EventsDeleted, InvalidRequest
from allsource.storage.model.events import Event, NewEvent
from allsource.storage.model.reads.notices import Notice
from tests.support.cursors import cursor_after


async def write_chain(api: Any, prefix: str, numbers: range) -> None:
    """Append each number after the one before it, to streams of different partitions."""
    for number in numbers:
        await api.append(f"{prefix}{number % 7}", NewEvent.json("Odd" if number % 2 else "Even", number))


async def take(subscription: Any, count: int) -> list[Event]:
    events = aiter(subscription)
    return [await anext(events) for _ in range(count)]


def numbers_in(events: list[Event]) -> list[int]:
    return [event.json() for event in events]


class OrderingContract:
    """A part of `CallsContract`."""

    @pytest.fixture
    def prefix(self) -> str:
        return f"{uuid4().hex}-"

    async def test_an_ordered_scan_has_causes_before_effects(self, api: Any, prefix: str) -> None:
        async def scan(*partitions: list[int], **options: Any) -> list[Event]:
            return [
                each async for each in api.scan(*partitions, **{"prefix": prefix, **options}, ordered=True)
            ]

        await write_chain(api, prefix, range(21))
        await api.truncate(f"{prefix}0", 2)  # a scan has neither the event nor the record
        stored = await scan()
        assert numbers_in(stored) == list(range(1, 21))
        assert await scan(prefetch_bytes=2000, page=50) == stored
        assert await scan(types=["Odd"]) == await scan(not_types=["Even"]) == stored[::2]
        assert await scan(since=stored[3].timestamp, until=stored[9].timestamp) == stored[3:10]
        assert numbers_in(await scan(prefix=[f"{prefix}1", f"{prefix}2"])) == [1, 2, 8, 9, 15, 16]
        some = [stored[0].partition, stored[1].partition]
        assert await scan(some) == [event for event in stored if event.partition in some]
        assert await scan([]) == []

    async def test_an_ordered_scan_merges_bulk_appends(self, api: Any, prefix: str) -> None:
        first = 0
        for number, count in enumerate((300, 1, 40, 2, 20, 100)):
            events = [NewEvent.json("Odd" if n % 2 else "Even", n) for n in range(first, first + count)]
            await api.append(f"{prefix}{number % 3}", events, labels=[f"append:{number}"])
            first += count
        for options in ({}, {"page": 33}, {"prefetch_bytes": 100_000, "types": ["Odd"]}):
            read = [event async for event in api.scan(prefix=prefix, ordered=True, **options)]
            assert numbers_in(read) == list(range(1, first, 2) if "types" in options else range(first))
            assert (read[0].labels, read[-1].labels) == (("append:0",), ("append:5",))

    async def test_an_ordered_scan_ends_although_its_reader_appends(self, api: Any, prefix: str) -> None:
        await write_chain(api, prefix, range(10))
        read = []
        async for event in api.scan(prefix=prefix, ordered=True, page=1):
            read.append(event)
            await write_chain(api, prefix, range(9 + len(read), 10 + len(read)))
        assert numbers_in(read) == list(range(10))

    async def test_an_ordered_subscription_shares_its_cursors_with_others(
        self, api: Any, prefix: str
    ) -> None:
        await write_chain(api, prefix, range(12))
        async with api.subscribe(prefix=prefix, ordered=True) as events:
            assert numbers_in(await take(events, 5)) == [0, 1, 2, 3, 4]
            cursor = cursor_after(events)
            assert numbers_in(await take(events, 7)) == list(range(5, 12))
            await write_chain(api, prefix, range(12, 20))
            assert numbers_in(await take(events, 8)) == list(range(12, 20))
            assert events.waiting_for == ()
        async with api.subscribe(prefix=prefix, after=cursor) as events:
            assert sorted(numbers_in(await take(events, 15))) == list(range(5, 20))
            end = cursor_after(events)
        await write_chain(api, prefix, range(20, 24))
        for after, wanted in ((cursor, range(5, 24)), (end, range(20, 24))):
            async with api.subscribe(prefix=prefix, after=after, ordered=True) as events:
                assert numbers_in(await take(events, len(wanted))) == list(wanted)

    async def test_a_scan_reads_a_repeated_partition_once(self, api: Any, prefix: str) -> None:
        partition = (await api.append(f"{prefix}a", NewEvent.json("T"))).partition
        assert len([event async for event in api.scan([partition, partition], prefix=prefix)]) == 1

    async def test_an_ordered_subscription_reports_deletions_in_order(self, api: Any, prefix: str) -> None:
        async with api.subscribe(prefix=prefix, start="end") as events:
            options = {"prefix": prefix, "after": events.cursor, "ordered": True}
        await write_chain(api, prefix, range(5))
        await api.delete(f"{prefix}2")
        await write_chain(api, prefix, range(5, 6))
        async with api.subscribe(**options, notices=True) as events:
            *before, record, last = await take(events, 6)
            assert (numbers_in([*before, last]), events.deleted) == ([0, 1, 3, 4, 5], 1)
            assert Notice.of(record) == Notice("delete", f"{prefix}2", 2, (), False)
        read: list[Event] = []

        async def read_all(events: Any) -> None:
            while len(read) < 5:
                read.extend(await take(events, 1))

        async with api.subscribe(**options, on_deleted="raise") as events:
            with pytest.raises(EventsDeleted) as raised:
                await read_all(events)
        assert 3 not in numbers_in(read), "the effect of a deleted event comes after the error"
        async with api.subscribe(**options | {"after": raised.value.details["cursor"]}) as events:
            await read_all(events)
        assert numbers_in(read) == [0, 1, 3, 4, 5]

    async def test_one_stream_is_ordered_anyway(self, api: Any, prefix: str) -> None:
        await write_chain(api, prefix, range(0, 21, 7))
        async with api.subscribe(stream=f"{prefix}0", ordered=True) as events:
            assert numbers_in(await take(events, 3)) == [0, 7, 14]

    async def test_invalid_arguments_of_ordered_reads_are_rejected(self, api: Any) -> None:
        for options in ({"ordered": "yes"}, {"ordered": True, "prefetch_bytes": 0}):
            for call in (api.scan, api.subscribe):
                with pytest.raises(InvalidRequest):
                    call(**options)
        with pytest.raises(InvalidRequest):
            api.scan(ordered=True, consistency="local")
        with pytest.raises(InvalidRequest):
            await anext(api.scan([5000], ordered=True))
