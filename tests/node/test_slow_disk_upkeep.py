"""On a slow disk, each kind of background work ends with the right result, and in short steps."""

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import timedelta
from random import Random
from uuid import UUID

import pytest

from allsource.cluster.protocol.requests import AppendResult, ReadStream, StreamPage
from allsource.node import assembly
from allsource.node.backups import Backups
from allsource.node.replica import scavenger, scrub
from allsource.node.requests.internal import call
from allsource.storage.model.appends.append import AppendRequest, append_part
from allsource.storage.model.deletion.retention import RetentionPolicy
from allsource.storage.model.deletion.stored_errors import REMOVED
from allsource.storage.model.errors import Corrupt, Unavailable
from allsource.storage.model.events import NewEvent
from allsource.storage.model.stream_names.groups import PARKED, parked_stream
from allsource.storage.model.timers import Timer
from tests import waiting
from tests.node.members import streams_in
from tests.support.nodes import Nodes, settings_in
from tests.support.slow_disk import slow_disk

pytestmark = pytest.mark.long

COUNT = 32
"""More than the reads that one step may make."""
BLOCK_BYTES = 4200
PADDING = "x" * 110
DAY_US = 86_400_000_000
LATER = timedelta(hours=1)


def block(size=BLOCK_BYTES):
    """An event that needs a disk read of its own."""
    return NewEvent("T", Random(0).randbytes(size), encoding=1)


def until(condition):
    return waiting.until(condition, pause_s=0.02)


class Site:
    """Nodes that scavenge only on request, and do not scrub."""

    def __init__(self, directory, monkeypatch):
        self._directory, self._monkeypatch = directory, monkeypatch
        monkeypatch.setattr(scavenger, "ROUND_S", 3600)

    async def start(self, size=1, partitions=1):
        settings = settings_in(self._directory, size, partitions=partitions, durability="os")
        self.nodes = Nodes(replace(settings, scavenge=replace(settings.scavenge, loop_percent=100)))
        self.scrub_at(0)
        await self.nodes.start()
        await self.nodes.settled()
        return self.nodes.client()

    def scrub_at(self, rate):
        settings = self.nodes.settings
        self.nodes.settings = replace(settings, storage=replace(settings.storage, scrub_bytes_per_s=rate))

    @asynccontextmanager
    async def cold(self, days_later=0):
        """Restart with empty caches on a slow disk, and check the steps."""
        await self.nodes.stop()
        wall_us = assembly.wall_us
        self._monkeypatch.setattr(assembly, "wall_us", lambda: wall_us() + days_later * DAY_US)
        await self.nodes.start()
        with slow_disk() as disk:
            await self.nodes.ready("n1")
            yield disk
            print(f"{disk.reads} reads, at most {disk.longest_step} in a step")
            disk.assert_short_steps()

    @property
    def storage(self):
        return self.nodes.running["n1"].parts.storage

    @property
    def member(self):
        return self.nodes.running["n1"].parts.participation.member

    @property
    def backups(self):
        return Backups(self.storage, lambda: self.member, assembly.wall_us)

    async def scavenge(self):
        await self.member.tasks.scavenger.request()
        report = self.member.tasks.scavenger.report
        await until(lambda: report()["finished"])
        assert (report()["problems"], report()["pending_deletions"]) == ([], 0)
        return report()


@pytest.fixture
async def site(tmp_path, monkeypatch):
    yield (site := Site(tmp_path, monkeypatch))
    await site.nodes.stop()


async def fill(client, streams, each=1):
    for stream in streams * each:
        await client.append(stream, block())


async def fill_and_truncate(client):
    """Each deletion record gets a block of its own."""
    for number in range(COUNT):
        await client.append(f"s-{number}", NewEvent.json("T", number))
    for number in range(COUNT):
        await client.truncate(f"s-{number}", 2)
        await client.append("other", block(3800))


def one_in_each(partitions):
    return [streams_in(partition, 1, partitions=partitions)[0] for partition in range(partitions)]


@pytest.mark.parametrize("partitions", [1, COUNT])
async def test_timers(site, partitions):
    async with await site.start(partitions=partitions) as client:
        for number in range(COUNT):
            await client.append(f"s-{number}", block(), timers=[Timer("t", LATER, NewEvent.json("Due", 1))])
    async with site.cold(days_later=1):
        await until(lambda: site.member.tasks.timers.fired == COUNT)


@pytest.mark.parametrize("partitions", [1, COUNT])
async def test_catch_up(site, partitions):
    streams, each = one_in_each(partitions), 2 * COUNT // partitions
    async with await site.start(3, partitions) as client:
        await site.nodes.running["n3"].leave(30)
        await site.nodes.stop("n3")
        await fill(client, streams, each)
    async with site.cold():
        storage = site.nodes.running["n3"].parts.storage
        for partition in range(partitions):
            await until(lambda at=partition: storage.index_of_position(at, each))


async def test_the_pages_of_concurrent_backups(site):
    async def copy(first):
        records = []
        while first + len(records) <= COUNT:
            records += (await site.backups.page(0, first + len(records), COUNT)).records
        return records

    async with await site.start() as client:
        await fill(client, ["s"], COUNT)
    starts = [1, *[COUNT] * COUNT]
    expected = [site.storage.records(0, first, COUNT, 1 << 30) for first in starts]
    async with site.cold():
        assert await asyncio.gather(*map(copy, starts)) == expected


async def test_the_list_of_deletions_that_wait_for_a_backup(site):
    async with await site.start() as client:
        await site.backups.completed(0)
        await fill_and_truncate(client)
    expected = await site.backups.waiting()
    async with site.cold():
        assert await site.backups.waiting() == expected


async def test_the_scrub(site):
    async with await site.start() as client:
        await fill(client, ["s"], COUNT)
    site.scrub_at(1 << 30)
    async with site.cold():
        await until(lambda: site.member.tasks.scrub.passed_s)
        assert site.member.tasks.scrub.bytes > COUNT * BLOCK_BYTES


@pytest.mark.parametrize("family", ["events", "ids"])
async def test_repair(site, family, monkeypatch):
    monkeypatch.setattr(scrub, "AGAIN_S", 0.001)
    monkeypatch.setattr(scrub, "STEP_BYTES", 1 << 20)
    monkeypatch.setattr("allsource.storage.rocksdb.repair.families_with", lambda *_: [family])
    async with await site.start() as client:
        await fill(client, ["s"], COUNT)
    async with site.cold():
        site.storage.note_damage(Corrupt("a block is damaged"))
        await until(lambda: not site.storage.is_suspect)
    assert list(site.storage.verify(0)) == []


async def test_scavenging_of_scattered_entries(site):
    async with await site.start() as client:
        for number in range(COUNT):
            await client.append("s", NewEvent.json("T", number))
            await client.append("other", block(3800))
        await client.truncate("s", COUNT + 1)
    async with site.cold():
        assert (await site.scavenge())["rewritten_entries"] == COUNT
    assert list(site.storage.verify(0)) == []


async def test_scavenging_of_one_entry_with_scattered_ids(site):
    def parts(name):
        ids = [UUID(bytes=random.randbytes(16)) for _ in range(100)]
        return [(f"{{a}}{name}{n}", NewEvent.json("T", n, id=id_), "any") for n, id_ in enumerate(ids)]

    random = Random(0)
    async with await site.start() as client:
        for name in "sss" + "o" * 50:
            await client.append_many(parts(name))
        await asyncio.gather(*(client.truncate(stream, 4) for stream, _, _ in parts("s")))
    async with site.cold(days_later=2):
        assert (await site.scavenge())["rewritten_entries"] == 3
    assert list(site.storage.verify(0)) == []


async def test_scavenging_of_many_partitions(site):
    async with await site.start(partitions=COUNT) as client:
        for tag in one_in_each(COUNT):
            await asyncio.gather(
                *(client.append(f"{{{tag}}}{n}{PADDING}", NewEvent.json("T", 1)) for n in range(40))
            )
            await client.truncate(f"{{{tag}}}0{PADDING}", 2)
    async with site.cold():
        assert (await site.scavenge())["rewritten_entries"] == COUNT


async def test_retention_of_many_streams(site):
    names = [f"{{a}}{number}{PADDING}" for number in range(COUNT)]
    async with await site.start() as client:
        for _ in range(100):  # each stream fills a block of the index
            await client.append_many([(name, NewEvent.json("T", 1), "any") for name in names])
        await client.set_retention([RetentionPolicy("{a}", max_age="12h")])
    async with site.cold(days_later=1):
        await until(lambda: site.member.tasks.retention.deleted_events == 100 * COUNT)


async def test_retention_by_size(site):
    async with await site.start() as client:
        await fill_and_truncate(client)
        await fill(client, ["s-live"], COUNT)
    policies = (RetentionPolicy("s-", max_bytes=COUNT // 2 * BLOCK_BYTES),)
    expected = await site.member.tasks.retention.preview(policies, ("",))
    assert expected[0][0].events >= COUNT // 2
    async with site.cold():
        assert await site.member.tasks.retention.preview(policies, ("",)) == expected


async def test_the_removal_of_stored_errors(site):
    parked, facts = parked_stream("g", 0, 1), {"version": 1, "type": "T", "attempts": 1, "error": "pin"}
    async with await site.start() as client:
        await fill_and_truncate(client)
    site.member.tasks.stored_errors._refusal = lambda: Unavailable("not before the restart")
    links = [NewEvent.json(PARKED, {"position": n + 1, "stream": f"s-{n}", **facts}) for n in range(COUNT)]
    await call(
        site.member.requests.service.submit,
        AppendRequest((append_part(parked, links, "any"),)),
        AppendResult,
    )
    async with site.cold():
        await site.member.tasks.stored_errors.remove_now()
    page = await call(site.member.requests.service.submit, ReadStream(parked), StreamPage)
    assert [link.json()["error"] for link in page.events()] == [REMOVED] * COUNT
