"""What a new user of a directory meets: a mistyped address, and a program that ends during a purge."""

import asyncio
import threading

import pytest

from allsource import Client, InvalidRequest, NewEvent, StorageFault, open_repository
from allsource.storage.memory import MemoryStorage
from tests.waiting import DEADLINE_S


@pytest.mark.parametrize("address", ["./events", "/var/lib/shop", "rocksdb:events", "sqlite:///shop.db"])
def test_the_error_for_a_path_shows_the_address_of_a_directory(address):
    with pytest.raises(InvalidRequest, match="rocksdb:///"):
        Client(address)


async def test_a_purge_that_fails_after_its_scavenge_was_cancelled_logs_nothing(monkeypatch, caplog):
    """RocksDB fails a purge when the store is closed."""
    has_begun, may_fail = threading.Event(), threading.Event()

    def purge(self, *, complete=True):
        has_begun.set()
        may_fail.wait(DEADLINE_S)
        raise StorageFault("shutdown in progress")

    monkeypatch.setattr(MemoryStorage, "purge", purge)
    async with open_repository("memory://") as store:
        await store.append("customer-7", NewEvent.json("Registered"))
        await store.erase("customer-7")
        others = asyncio.all_tasks()
        scavenge = asyncio.create_task(store.scavenge())
        assert await asyncio.to_thread(has_begun.wait, DEADLINE_S)
        scavenge.cancel()
        await asyncio.wait([scavenge])
        purging = asyncio.all_tasks() - others
        may_fail.set()
        await asyncio.wait(purging, timeout=DEADLINE_S)
    assert [record.message for record in caplog.records if record.name == "asyncio"] == []
