"""The work of listing the timers of many streams whose records share a few large entries."""

from collections.abc import AsyncIterator
from typing import Any

import pytest

from allsource import NewEvent, StreamAppend, open_repository
from allsource.storage.reading import timers as reading
from allsource.testing.node import MemoryNode
from tests.storage.timer_contract import timer

ENTRIES, STREAMS = 6, 200


@pytest.fixture(params=["node", "embedded"])
async def store(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Any]:
    monkeypatch.setattr(reading, "_DECODED_BYTES", 100 << 10)  # so that these entries count as large
    if request.param == "embedded":
        async with open_repository("memory://") as events:
            yield events
    else:
        with MemoryNode(partitions=1) as node:
            async with node.client(timeout_s=60) as client:
                yield client


@pytest.fixture
async def reads(store: Any, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Sets the timers, and collects the indexes of the entries that are then read for their records."""
    for entry in range(ENTRIES):
        await store.append_many(
            [StreamAppend(f"{{t}}{entry}-{n}", [], timers=[timer("t")]) for n in range(STREAMS)]
        )
    indexes: list[int] = []
    read = reading.DecodedRecords._read

    def counting(self: reading.DecodedRecords, index: int) -> Any:
        indexes.append(index)
        return read(self, index)

    monkeypatch.setattr(reading.DecodedRecords, "_read", counting)
    return indexes


async def test_an_erasure_by_label_reads_each_entry_with_timers_once(store: Any, reads: list[int]) -> None:
    await store.append("customer", NewEvent.json("Registered"), labels=["customer:7"])
    assert (await store.erase_by_label(["customer:7"])).events == 1
    assert len(reads) == ENTRIES


async def test_a_scan_beyond_its_memory_reads_each_entry_a_few_times(
    store: Any, reads: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reading, "_AHEAD_BYTES", 300 << 10)
    assert len({each.stream async for each in store.scan_timers()}) == ENTRIES * STREAMS
    assert ENTRIES < len(reads) <= 8 * ENTRIES


async def test_a_scan_sees_the_changes_since_an_unfinished_one(store: Any, reads: list[int]) -> None:
    unfinished = store.scan_timers()
    await anext(unfinished)
    await store.append_many(
        [StreamAppend(f"{{t}}0-{n}", [], timers=[timer("u")], cancel_timers=["t"]) for n in range(STREAMS)]
    )
    names = [each.name async for each in store.scan_timers(prefix="{t}0-")]
    assert names == ["u"] * STREAMS
    await unfinished.aclose()
