"""Sizes and quotas of namespaces, on nodes in this process."""

import asyncio
from contextlib import asynccontextmanager
from datetime import timedelta

import pytest

from allsource.client import NewEvent, OutcomeUnknown, QuotaExceeded, Timer
from allsource.config.schema import AuthSettings
from allsource.node.namespaces import service
from allsource.node.namespaces.counting import Counting
from allsource.storage.model.cleanup.namespace_sizes import PartitionSizes
from allsource.storage.model.entry import Mark
from allsource.storage.model.partition import partition_of
from allsource.storage.model.stream_names.namespaces import Namespace
from tests.node.users import write_users
from tests.support.namespace_sizes import counted, is_within, reported
from tests.support.nodes import running
from tests.waiting import until

pytestmark = pytest.mark.long

SHOP, PARTITIONS = Namespace("shop", ("shop-",)), 4
STREAMS = [f"shop-{number}" for number in range(8)]
LATER = timedelta(days=1)


def events(count=1):
    return [NewEvent.json("Placed", "x" * 200) for _ in range(count)]


class Site:
    def __init__(self, nodes, client, users):
        self.nodes, self.client, self._users = nodes, client, users

    def declare(self, **quota):
        write_users(self._users, {"namespace": "shop", "prefixes": ["shop-"], **quota})
        for node in self.nodes.running.values():
            node.parts.users.reload_now()

    def member(self, node_id="n1"):
        return self.nodes.running[node_id].parts.participation.member

    def status(self, node_id="n1"):
        return self.nodes.running[node_id].parts.participation.view.describe()

    async def sizes_are_right(self):
        bounds = await counted(self.client, SHOP, STREAMS)
        for node in self.nodes.running:
            await until(
                lambda node=node: is_within(bounds, reported(self.status(node), "shop")), node, 0.02
            )

    async def fill(self):
        await self.client.append("shop-0", events(10))
        self.declare(bytes="1KiB")
        for node in self.nodes.running:
            await until(lambda node=node: "are rejected" in str(self.status(node)["warnings"]), node, 0.02)

    async def scavenge(self):
        scavenger = self.member().tasks.scavenger
        await scavenger.request()
        await until(lambda: scavenger.report()["finished"] == scavenger.report()["requested"], pause_s=0.02)
        return scavenger.report()


@asynccontextmanager
async def site_of(directory, size, **settings):
    users = write_users(directory / "users.yaml")
    auth = AuthSettings(users_file=str(users), anonymous="allow")
    async with (
        running(directory, size, partitions=PARTITIONS, auth=auth, **settings) as nodes,
        nodes.client() as client,
    ):
        yield Site(nodes, client, users)


@pytest.fixture(autouse=True)
def _short_rounds(monkeypatch):
    monkeypatch.setattr(service, "ROUND_US", 0)


@pytest.fixture
async def site(tmp_path):
    async with site_of(tmp_path, 1, replication_factor=1) as one:
        yield one


async def test_the_size_is_that_of_the_live_events_and_timers(site):
    client = site.client
    await client.append("shop-0", events(10), timers=[Timer("old", LATER, events()[0])])
    await client.append("other-1", events(10))
    site.declare()
    await site.sizes_are_right()
    for stream in (*STREAMS, "{shop-7}/cart"):
        await client.append(stream, events(5))
    await client.append("shop-4", [], timers=[Timer("new", LATER, events()[0])])
    await site.sizes_are_right()
    await client.truncate("shop-0", before=8)
    await client.erase("shop-1", [2, 3])
    await client.delete("shop-2")
    await client.append("shop-0", [], cancel_timers=["old"])
    assert not (await site.scavenge())["problems"]
    await site.sizes_are_right()


async def test_scavenging_waits_for_the_count(site, monkeypatch):
    await site.client.append("shop-0", events(10))
    site.declare()
    await site.sizes_are_right()
    with monkeypatch.context() as patch:
        patch.setattr(Counting, "start_round", lambda self: None)
        await until(site.member().tasks.namespaces.counting._task.done)
        await site.client.delete("shop-0")
        assert (await site.scavenge())["removed_bytes"]
    await site.sizes_are_right()


async def test_a_failing_count_stops_neither_appends_nor_scavenging_and_starts_again(site, monkeypatch):
    await site.client.append("shop-0", events(10))
    site.declare()
    await site.sizes_are_right()
    with monkeypatch.context() as patch:
        patch.setattr(PartitionSizes, "_follow", lambda self: 1 / 0)
        await site.client.truncate("shop-0", before=5)
        await site.client.append("shop-1", events())
        assert not (await site.scavenge())["problems"]
    await site.sizes_are_right()


async def test_the_status_says_that_older_events_are_being_counted(site, monkeypatch):
    await site.client.append("shop-0", events(10))
    with monkeypatch.context() as patch:
        patch.setattr(PartitionSizes, "_fill", lambda self: iter(()))
        site.declare()
        await until(lambda: len(site.member().tasks.namespaces.counting.counts) == PARTITIONS)
        assert [each["counting"] for each in site.status()["namespaces"]] == [True]
        assert "namespace" in [each["kind"] for each in site.status()["warnings"]]
    await site.sizes_are_right()
    assert "namespace" not in [each["kind"] for each in site.status()["warnings"]]


async def test_above_its_quota_only_what_would_enlarge_the_namespace_is_rejected(site):
    client, stored, timer = site.client, events(), Timer("remind", LATER, events()[0])
    first = await client.append("shop-1", stored)
    await client.append("shop-2", [], timers=[timer])
    await site.fill()

    with pytest.raises(QuotaExceeded) as caught:
        await client.append("shop-1", events())
    assert caught.value.definite
    assert caught.value.details.items() >= {"namespace": "shop", "quota_bytes": 1024}.items()
    with pytest.raises(QuotaExceeded):
        await client.append("shop-1", [], timers=[Timer("more", LATER, events()[0])])

    assert (await client.append("shop-1", stored)).streams == first.streams
    await client.append("shop-2", [], timers=[timer])
    await client.append("shop-2", [], cancel_timers=["remind"])
    await client.append("other-1", events())
    assert len((await client.read_stream("shop-1")).events) == 1
    await client.erase("shop-1", [1])
    await until(lambda: site.status()["namespaces"][0]["rejections"] == 2, pause_s=0.02)
    samples = {sample[0]: sample[1:] for sample in site.member().tasks.namespaces.samples()}
    assert (samples["namespace_rejections"], samples["namespace_quota_bytes"]) == (
        (2, "shop"),
        (1024, "shop"),
    )

    await client.delete("shop-0")
    await site.sizes_are_right()
    await client.append("shop-1", events())


async def test_marks_count_and_only_existing_ones_move_above_the_quota(site):
    await site.client.move_marks(0, [Mark(f"shop-{number}", 1, 0) for number in range(20)])
    site.declare(bytes="1KiB")
    await until(lambda: "are rejected" in str(site.status()["warnings"]), pause_s=0.02)
    await site.client.move_marks(
        0, [Mark("shop-0", 2, 0), Mark("group/shop-new", 1, 0), Mark("other", 1, 0)]
    )
    bookkeeping = "shop-import:barrier/1", "shop-outbox:1", "{shop-Mailer}/shop-Bank"
    await site.client.move_marks(0, [Mark(name, 1, 0) for name in bookkeeping])
    with pytest.raises(QuotaExceeded):
        await site.client.move_marks(0, [Mark("shop-new", 1, 0)])


async def test_an_accepted_timer_fires_above_the_quota(site):
    timers = site.member().tasks.timers
    site.member().tasks.poller._polls = tuple(
        p for p in site.member().tasks.poller._polls if p != timers.poll
    )
    await site.client.append("shop-1", events(), timers=[Timer("now", timedelta(0), events()[0])])
    await site.fill()
    assert not timers.fired
    await until(lambda: timers.poll() or timers.fired, pause_s=0.02)
    await site.sizes_are_right()
    assert site.status()["namespaces"][0]["size_bytes"] > 12 * 200


async def test_a_raised_or_removed_quota_applies_without_a_restart(site):
    await site.fill()
    site.declare(bytes="2700B")
    await until(lambda: site.status()["namespaces"][0]["quota_bytes"] == 2700, pause_s=0.02)
    assert "namespace" in [each["kind"] for each in site.status()["warnings"]]  # it is above 80 %
    await site.client.append("shop-1", events(5))
    write_users(site._users)
    await until(lambda: not site.status()["namespaces"], pause_s=0.02)
    await site.client.append("shop-1", events())


async def test_every_node_knows_the_size_across_a_failover_and_a_restart(tmp_path):
    async with site_of(tmp_path, 4, replication_factor=3) as site:
        site.declare()
        await site.sizes_are_right()
        await asyncio.gather(*[site.client.append(stream, events(5)) for stream in STREAMS])
        await site.sizes_are_right()
        await until(lambda: site.status()["namespaces"][0]["events_per_s"] > 0, pause_s=0.02)
        await site.nodes.stop("n2")
        await asyncio.gather(*[site.client.truncate(stream, before=3) for stream in STREAMS])
        await site.fill()
        await site.sizes_are_right()
        await site.nodes.start("n2")
        await site.nodes.ready("n2")
        await site.sizes_are_right()
        for stream in STREAMS:
            # An append that is resent while leadership returns has an unknown outcome.
            with pytest.raises((QuotaExceeded, OutcomeUnknown)) as caught:
                await site.client.append(stream, events())
            assert caught.value.details.get("reason", caught.value.code) == QuotaExceeded.code


async def test_a_leader_does_not_report_what_it_has_received_as_a_follower(tmp_path, monkeypatch):
    async with site_of(tmp_path, 3, replication_factor=3) as site:
        site.declare()
        await site.sizes_are_right()
        with monkeypatch.context() as patch:  # the counts lag, as that of a new replica does
            patch.setattr(Counting, "_step", lambda *_: False)
            await asyncio.gather(*[site.client.append(stream, events()) for stream in STREAMS])
            replica = site.member("n2").tasks.namespaces._replica
            elsewhere = [each for each in STREAMS if not replica.is_leader(partition_of(each, PARTITIONS))]
            await site.nodes.stop("n2")
            await asyncio.gather(*[site.client.read_stream(stream) for stream in STREAMS])
        await site.sizes_are_right()
        samples = [each for node in ("n1", "n3") for each in site.member(node).tasks.namespaces.samples()]
        assert sum(each[1] for each in samples if each[0] == "namespace_appended_events") <= len(elsewhere)


async def test_a_cluster_without_namespaces_counts_and_reports_nothing(tmp_path, monkeypatch):
    work = []
    monkeypatch.setattr(PartitionSizes, "__init__", lambda *_, **__: work.append("count"))
    monkeypatch.setattr(service.NamespaceUsage, "_report", lambda *_: work.append("report"))
    async with site_of(tmp_path, 1, replication_factor=1) as site:
        await site.client.delete("before")
        assert not (await site.scavenge())["problems"]
        assert (work, site.status()["namespaces"]) == ([], ())
