"""A database counts a backlog itself, up to its bounds, and estimates the rest."""

import pytest

from allsource import Client, NewEvent
from allsource.client.client import without_maintenance
from allsource.cluster.protocol.requests import ReadLag
from allsource.database.store import Store
from allsource.storage.model.partition import partition_of
from allsource.storage.model.stream_names.snapshots import stream_of_snapshots
from allsource.storage.postgres import lag

pytestmark = pytest.mark.postgres


async def test_a_backlog_is_counted_within_bounds_and_in_few_rows(own_url, monkeypatch):
    async with without_maintenance(Client(own_url, timeout_s=60)) as client:
        await client.append("{t}a", [NewEvent.json(kind) for kind in "ABBB" * 25])
        await client.append("{t}a~snapshots-1", NewEvent.json("Snapshot"))
        await client.truncate("{t}a", before=5)  # its record is at position 102
    async with Store(own_url, maintains=False) as store:
        fetch = store.fetch

        async def fetch_few(*arguments):
            rows = await fetch(*arguments)
            assert len(rows) <= 4
            return rows

        async def counted(position=0, **wanted):
            found = await lag.count_lag(store, ReadLag(partition_of("{t}"), position, **wanted))
            assert (found.last_position, bool(found.oldest_us)) == (102, bool(found.events))
            return found.events, found.is_exact

        monkeypatch.setattr(store, "fetch", fetch_few)
        assert await counted() == (96, True)
        assert await counted(types=("A",), notices=True) == (25, True)
        assert await counted(102) == await counted(200) == await counted(prefix="b") == (0, True)
        monkeypatch.setattr(lag, "SCANNED_MAX", 40)
        assert await counted(22, types=("A",)) == (20, False)
        assert await counted(prefix="b") == (1, False)
        monkeypatch.setattr(lag, "COUNTED_MAX", 10)
        assert await counted(22) == (80, False)


async def test_a_backlog_has_only_the_snapshots_that_the_group_selects(own_url):
    snapshots = {
        stream_of_snapshots("a", "State", is_scoped=False): "Snapshot",
        "{B/snapshots}/1": "b:Snapshot",
    }
    async with (
        without_maintenance(Client(own_url, timeout_s=60)) as client,
        Store(own_url, maintains=False) as store,
    ):
        for stream, type_ in snapshots.items():
            read = ReadLag((await client.append(stream, NewEvent.json(type_))).partition, 0)
            assert (await lag.count_lag(store, read)).events == 0
            assert (await lag.count_lag(store, read._replace(types=(type_,)))).events == 1
