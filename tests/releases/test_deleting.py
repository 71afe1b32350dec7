"""Stores of the released commits can be deleted from. A store's format rises only with what it holds."""

import asyncio
import json
from datetime import timedelta

import pytest

from allsource import PostgresEventStreamRepository, open_repository
from allsource.cli.app import run
from allsource.client import BlockingClient, NewEvent
from allsource.storage.model.deletion.retention import RetentionPolicy
from allsource.storage.model.entry import Mark
from allsource.storage.model.events import JSON
from allsource.storage.model.partition import is_system_stream
from tests.releases.builds import RELEASES, oldest_and_newest
from tests.releases.stores import Recorded, acknowledged, unpack
from tests.support.postgres import sql

pytestmark = pytest.mark.long


@pytest.mark.parametrize("window_s", [86_400, 0])
@pytest.mark.parametrize("commit", oldest_and_newest(RELEASES))
async def test_a_released_store_is_deleted_from_and_scavenged(commit, window_s, tmp_path):
    path = unpack(commit, "repository", tmp_path)
    address = f"rocksdb://{path}?deduplication_window_s={window_s}"
    recorded = Recorded(commit, "repository")
    left = set(recorded.events)
    async with open_repository(address) as store:
        streams = [one for one in recorded.streams().items() if not is_system_stream(one[0])]
        for number, (stream, events) in enumerate(streams):
            if number % 4 == 0:
                await store.delete(stream)
                left -= set(events)
            elif number % 4 == 1:
                await store.truncate(stream, len(events))
                left -= set(events[:-1])
            elif number % 4 == 2:
                await store.erase(stream, [1])
                left ^= {
                    events[0],
                    events[0]._replace(data=b"", metadata=b"", encoding=JSON),
                }
        assert acknowledged([event async for event in store.read_all()]) == acknowledged(list(left))
        assert (await store.scavenge()).removed_bytes > 0
    assert run(["verify", "--data-dir", str(path)]) == 0
    async with open_repository(address) as store:
        assert acknowledged([event async for event in store.read_all()]) == acknowledged(list(left))
        for stream, events in streams:
            if not stream.startswith("$"):
                appended = await store.append(stream, NewEvent.json("Later"))
                assert appended.streams[0].last_version == len(events) + 1


async def test_the_format_rises_with_the_first_record_that_needs_it(tmp_path):
    """The numbers are stored, and make a release refuse what it cannot read."""

    def number():
        return json.loads((tmp_path / "FORMAT").read_text())["format"]

    async with open_repository(f"rocksdb://{tmp_path}") as store:
        for position in (1, 2):
            await store.append("order-1", NewEvent.json("Placed"), marks=[Mark("reader", position, 0)])
        await store.set_retention([RetentionPolicy("order-", max_age=timedelta(days=1))])
        await store.scavenge()
        assert number() == 3
        await store.truncate("order-1", 2)
        assert number() == 5
        await store.append("order-2", [NewEvent.json("Placed") for _ in range(2001)], labels=["x"])
        await store.erase("order-2", range(1, 2000, 2))
        assert number() == 9
        await store.erase("order-2", [2001])
        assert number() == 17


def test_a_database_keeps_the_erasures_that_0_8_has_superseded(load_dump, tmp_path):
    """The export has three events in each stream. Then `a` was erased and deleted. The versions 1 and 2 of
    `b` and `c` were erased one by one, and `b` was truncated before 2, and before 4."""
    postgres_url = f"{asyncio.run(load_dump('cases', '0.8-erasures/shop'))}&schema=shop"

    async def forget():
        async with PostgresEventStreamRepository(postgres_url, deduplication_window_s=0) as events:
            await events.scavenge()

    target = [
        str(unpack("cases", "0.8-erasures/export", tmp_path)),
        "--node",
        postgres_url,
        "--timeout",
        "60",
    ]
    asyncio.run(forget())
    assert run(["import", *target, "--undelete"]) == 0
    with BlockingClient(postgres_url, timeout_s=60) as client:
        readable = [(each.stream, each.json()) for each in client.scan() if each.type == "T" and each.data]
    assert sorted(readable) == [("b", 3), ("c", 3)]
    # Each stream keeps its last erasure, and two keep the deletion after it.
    assert sql(postgres_url, "SELECT count(*) FROM events WHERE stream_id ^@ '$deletions/'") == 5
