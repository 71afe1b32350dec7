"""An erasure by label finds no deleted event, so its receipt names the copies that may still hold one."""

import asyncio
import re
import sqlite3
from contextlib import closing

import pytest

from allsource import InvalidRequest, NewEvent, SqliteTable
from allsource.cli.app import run
from allsource.cli.deletion.outside import NamedCopies
from allsource.client.client import read_receipt
from allsource.client.consuming import consumer
from allsource.cluster.consumer_groups import coordinator
from allsource.cluster.protocol.requests import ReadReceipt
from allsource.common.receipts import deleted_labels
from allsource.storage.model.deletion.label_erasures import RecordTimes
from allsource.storage.model.deletion.taken import after_removal, unknown
from tests.client.consuming.members import running
from tests.support.stores import on_a_node
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.long

ADA, BOB = ["customer:ada"], ["customer:bob"]


@pytest.fixture
async def logins(new_store, monkeypatch):
    monkeypatch.setattr(consumer, "BEAT_S", 0.05)
    monkeypatch.setattr(coordinator, "SETTLING_US", 50_000)
    with new_store(partitions=2) as node, closing(sqlite3.connect(":memory:")) as database:
        async with node.client(timeout_s=DEADLINE_S) as client:
            yield Logins(node, client, SqliteTable(database))


class Logins:
    """A store with one stream, whose oldest events are deleted one by one."""

    def __init__(self, node, client, table):
        self.node, self.client, self._table = node, client, table
        self._first_version = 1

    async def add(self, *labels_of_each):
        for labels in labels_of_each:
            await self.client.append("logins", NewEvent.json("SignedIn", "an address"), labels=labels)

    async def delete_oldest(self):
        self._first_version += 1
        await self.client.truncate("logins", self._first_version)

    def model(self, name="g", **options):
        async def ignore(*_):
            pass

        usual = {"table": self._table, "on_erased": ignore, "clear": ignore, "on_deleted": "skip"}
        return self.client.read_model(name, **usual | options)(ignore)

    async def catch_up(self, name="g", **options):
        async with running(self.model(name, **options)):
            await self.client.group(name).caught_up(timeout_s=DEADLINE_S)

    async def doubted(self, *destroyed):
        """The read models that are not clear, each with the name that its step gives for a confirmation."""
        receipt = await read_receipt(self.client, ReadReceipt(destroyed=destroyed))
        models = [copy for copy in receipt.copies if copy.kind == "read_model" and not copy.is_clear]
        return {copy.name: re.search(r"--destroyed (\S+)`", copy.next_step)[1] for copy in models}


async def test_a_read_model_that_may_hold_a_deleted_labelled_event_needs_a_step(logins):
    await logins.add([], ADA, BOB, BOB)
    await logins.catch_up()
    await logins.catch_up("of-another-type", types=["SignedOut"])
    await logins.delete_oldest()
    await logins.client.erase_by_label(["customer:eve"])
    assert not await logins.doubted(), "the deleted event has no labels"
    await logins.delete_oldest()
    assert not await logins.doubted(), "it was deleted after the erasure"
    await logins.catch_up("created-later")
    await logins.client.erase_by_label(ADA)
    first = await logins.doubted()
    assert list(first) == ["g"]
    assert not await logins.doubted(first["g"])

    await logins.client.erase_by_label(ADA)
    assert list(await logins.doubted(first["g"])) == ["g"], "a confirmation covers no later erasure"
    await logins.model().rebuild()
    await logins.delete_oldest()
    await logins.delete_oldest()
    await logins.catch_up()
    assert not await logins.doubted()


@on_a_node
async def test_an_erasure_of_the_whole_stream_reaches_its_deleted_events(logins):
    await logins.add(ADA, BOB)
    await logins.catch_up()
    await logins.delete_oldest()
    await logins.client.erase_by_label(ADA)
    assert await logins.doubted()
    await logins.client.erase("logins")
    await logins.catch_up()
    assert not await logins.doubted()


@on_a_node
async def test_records_that_a_receipt_does_not_examine_count_as_labelled(logins, monkeypatch):
    await logins.add([], [], [])
    await logins.catch_up()
    await logins.delete_oldest()
    await logins.delete_oldest()
    await logins.client.erase_by_label(ADA)
    assert not await logins.doubted()
    monkeypatch.setattr(deleted_labels, "RECORDS_MAX", 1)
    name = (await logins.doubted())["g"]
    for wrong in (f"other{name}", f"{name}9", "g@", "g@0"):
        with pytest.raises(InvalidRequest):
            await logins.doubted(wrong)
    assert not await logins.doubted(name)

    await logins.client.erase_by_label(ADA)
    await logins.model().rebuild()
    await logins.add([])
    await logins.delete_oldest()
    await logins.delete_oldest()
    await logins.catch_up()
    assert not await logins.doubted(), "a read model that was rebuilt since needs no records"


@pytest.mark.parametrize("options", [[], ["--format", "parquet"]], ids=["lines", "parquet"])
@on_a_node
async def test_an_export_with_a_deleted_labelled_event_must_be_replaced(
    logins, tmp_path, monkeypatch, options
):
    async def exported(name):
        words = ["export", str(tmp_path / name), *options, "--node", logins.node.address]
        assert await asyncio.to_thread(run, words) == 0
        return tmp_path / name

    async def is_clear(path):
        receipt = await NamedCopies([], [path]).added_to(await client.erasure_receipt(), client)
        return receipt.copies[-1].is_clear

    monkeypatch.setattr("allsource.cli.loop._until_signal", lambda main, received: main)  # in a thread
    monkeypatch.setenv("ALLSOURCE_SECRET", logins.node.secret)
    client = logins.client
    await logins.add(ADA, BOB)
    old = await exported("old")
    await logins.delete_oldest()
    assert await is_clear(old)
    await client.erase_by_label(ADA)
    assert not await is_clear(old)
    assert await is_clear(await exported("new"))


def test_events_that_an_older_release_has_deleted_count_as_labelled():
    (taken,) = after_removal([unknown(3)], [], 9, deletes=False, erases=False)
    assert RecordTimes([(9, 500)]).may_be_missed(taken, erased_us=100)
    assert not RecordTimes([(9, 500)]).may_be_missed(taken, erased_us=100, after=3)
