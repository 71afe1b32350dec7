"""Wiped nodes and founders that disagree, tested with complete in-process nodes."""

import asyncio
import shutil
from dataclasses import replace
from types import SimpleNamespace

import aiohttp
import click
import pytest
import structlog

from allsource.cli.control.cluster import write_config
from allsource.cli.members.api import ClusterApi
from allsource.client import Client, ConnectionRefused, NewEvent
from allsource.cluster.membership import changes
from allsource.cluster.protocol.origin import FOUNDING_HEADER
from allsource.config.load import load_settings
from allsource.node.assembly import open_node_storage
from allsource.node.bootstrap.origins import Origins
from allsource.node.running import start_node
from allsource.repository.cluster import ClusterRepository
from allsource.storage.model.errors import ForeignDirectory, Unavailable
from allsource.storage.model.identity import FOUNDING_ID
from allsource.storage.model.recovery.forced import GENERATION_OFFSET, RESTORED
from tests.releases.builds import RELEASES
from tests.releases.stores import CLUSTERS, SETTINGS, unpack
from tests.support.nodes import DEADLINE_S, Nodes, _quiet, settings_in  # noqa: F401

pytestmark = pytest.mark.long

APPEND = {"expected_version": "any", "events": [{"type": "T", "data": 1}]}


async def until(condition):
    async with asyncio.timeout(DEADLINE_S):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


class FiveNodes(Nodes):
    """Five nodes, each of which keeps the config file of its first start."""

    def __init__(self, directory):
        super().__init__(settings_in(directory, 5, partitions=2, replication_factor=3))
        self.files = {}
        self.refusals = {}

    def file(self, *node_ids, **others):
        nodes = tuple(map(self.settings.node, node_ids))
        return replace(self.settings, nodes=nodes, **{"replication_factor": min(3, len(nodes)), **others})

    async def boot(self, node_id, file=None, **options):
        self.files[node_id] = file or self.files[node_id]
        self.refusals.pop(node_id, None)
        self.running[node_id] = await start_node(
            self.files[node_id],
            node_id,
            structlog.wrap_logger(structlog.ReturnLogger()),
            refused=lambda reason: self.refusals.setdefault(node_id, reason),
            **options,
        )

    async def found(self, *node_ids):
        for node_id in node_ids:
            await self.boot(node_id, self.file(*node_ids))
        await self.ready(*node_ids)

    async def grow(self, *node_ids):
        """Add these nodes, and wait until they are full members."""
        file = self.file(*self.running, *node_ids)
        for node_id in node_ids:
            await self.boot(node_id, file)
        await self.settled(*self.running)

    async def settled(self, *node_ids):
        for node_id in node_ids:
            await self.shows(
                node_id,
                lambda view: (
                    view["founding_id"]
                    and [one["membership"] for one in view["nodes"]] == ["member"] * len(node_ids)
                ),
            )

    async def wipe(self, *node_ids):
        await self.stop(*node_ids)
        for node_id in node_ids:
            shutil.rmtree(self.settings.node(node_id).data_dir)

    def member(self, node_id):
        return self.running[node_id].parts.participation.member

    def founding_id(self, node_id):
        return self.running[node_id].parts.participation.view.founding_id()

    def is_told_to_replace(self, node_id):
        reasons = self.running[node_id].parts.participation.waits_for()
        return any(f"cluster replace {node_id}` with" in reason for reason in reasons)

    def put_meta(self, node_id, values):
        storage = open_node_storage(self.settings, node_id)
        storage.put_meta(values)
        storage.close()


@pytest.fixture
async def site(tmp_path):
    made = FiveNodes(tmp_path)
    yield made
    await made.stop()


@pytest.fixture
async def grown(site):
    """n1 has founded a cluster alone, and n2 and n3 have joined it."""
    await site.found("n1")
    assert (await site.http("n1", "/v1/streams/a/events", APPEND))[0] == 201
    await site.grow("n2", "n3")
    return site


async def test_a_wiped_single_founder_is_refused_until_it_is_replaced(grown):
    original = grown.founding_id("n1")
    assert {grown.founding_id(node_id) for node_id in grown.running} == {original}
    await grown.wipe("n1")
    await grown.boot("n1", listen_first_s=DEADLINE_S)
    assert grown.is_told_to_replace("n1")
    assert (await grown.http("n1", "/v1/streams/a/events", APPEND))[0] == 503
    with pytest.raises(Unavailable, match="cluster replace n1"):
        await Client(address(grown, "n1"), secret=grown.settings.client_secret, timeout_s=1).open()

    await grown.stop()
    await grown.boot("n1")  # no peer is left to reject it again
    assert grown.member("n1") is None
    assert grown.is_told_to_replace("n1")

    await grown.boot("n2")
    await grown.boot("n3")
    await grown.ready("n2", "n3")
    await grown.member("n2").placement.controller.change(
        lambda now: changes.replace(now, "n1", ["n2", "n3"])
    )
    await grown.settled("n1", "n2", "n3")
    assert grown.founding_id("n1") == original
    assert len((await grown.http("n1", "/v1/streams/a/events"))[1]["events"]) == 1
    await grown.stop("n1")
    await grown.boot("n1")
    await grown.ready("n1")


async def test_a_new_member_does_not_wait_out_the_listening_time(site):
    await site.found("n1")
    async with asyncio.timeout(DEADLINE_S):
        await site.boot("n2", site.file("n1", "n2"), listen_first_s=10 * DEADLINE_S)
    await site.settled("n1", "n2")


async def test_all_founders_wiped_are_refused_by_a_later_member(site):
    await site.found("n1", "n2")
    await site.grow("n3")
    await site.wipe("n1", "n2")
    await asyncio.gather(*(site.boot(node_id, listen_first_s=DEADLINE_S) for node_id in ("n1", "n2")))
    await site.stop("n3")
    for node_id, peer in (("n1", "n2"), ("n2", "n1")):
        peer_errors = site.running[node_id].parts.participation.peer_errors
        await until(lambda: peer in peer_errors)  # noqa: B023
        assert site.is_told_to_replace(node_id)
        assert site.member(node_id) is None


async def test_a_founder_that_learns_of_its_wipe_withdraws_from_bootstrap(site):
    """n4 finds only n1, after n1 and n2 have met."""
    await site.found("n1", "n2", "n3")
    await site.grow("n4")
    await site.stop("n4")
    await site.wipe("n1", "n2", "n3")
    file, free = site.file("n1", "n2", "n3"), site.settings.node("n5").port
    file = replace(file, nodes=tuple(replace(n, port=free) if n.id == "n2" else n for n in file.nodes))
    for node_id in ("n1", "n2"):
        await site.boot(node_id, file)
    waits_for = site.running["n2"].parts.participation.waits_for
    await until(lambda: len(waits_for()) == 1)
    await site.boot("n4")
    await until(lambda: any("n1: wrong_cluster" in reason for reason in waits_for()))


async def test_a_second_cluster_stops_when_a_member_of_the_first_returns(grown):
    original = grown.founding_id("n1")
    await grown.stop("n2", "n3")
    await grown.wipe("n1")
    await grown.boot("n1")
    await grown.ready("n1")
    assert grown.founding_id("n1") not in ("", original)
    await grown.boot("n2")
    await until(lambda: "n1" in grown.refusals)
    assert "n2" not in grown.refusals
    await grown.stop()
    for obsolete in ("", "another"):
        with pytest.raises(ForeignDirectory, match=f"--ignore-cluster {original}"):
            await grown.boot("n1", obsolete=obsolete)

    await grown.boot("n1", obsolete=original)
    await grown.stop("n1")
    await grown.boot("n1")
    await grown.boot("n2")
    peer_errors = grown.running["n2"].parts.participation.peer_errors
    await until(lambda: "wrong_cluster" in peer_errors.get("n1", ""))
    assert not grown.refusals


async def refused_as_another_cluster(site, dialler, *peers):
    peer_errors = site.running[dialler].parts.participation.peer_errors
    await until(lambda: all("wrong_cluster" in peer_errors.get(peer, "") for peer in peers))


async def test_a_cluster_with_events_is_stopped_by_a_quorum_and_not_by_one_node(grown):
    await grown.stop("n2", "n3")
    await grown.wipe("n1")
    await grown.found("n1")
    assert (await grown.http("n1", "/v1/streams/a/events", APPEND))[0] == 201
    await grown.boot("n2")
    await refused_as_another_cluster(grown, "n2", "n1")
    assert not grown.refusals
    await grown.stop("n1")
    await grown.boot("n1")
    await grown.boot("n3")
    await until(lambda: grown.refusals)
    assert grown.refusals.keys() == {"n1"}


async def test_a_quorum_of_forgotten_nodes_does_not_stop_a_cluster_that_is_as_large(grown):
    await grown.stop("n2", "n3")
    await grown.wipe("n1")
    await grown.found("n1", "n4")
    assert (await grown.http("n1", "/v1/streams/a/events", APPEND))[0] == 201
    await grown.stop("n1")
    for node_id in ("n2", "n3"):
        await grown.boot(node_id)
    await grown.ready("n2", "n3")
    await grown.boot("n1")
    for node_id in ("n2", "n3"):
        await refused_as_another_cluster(grown, node_id, "n1")
    assert not grown.refusals


async def test_a_wiped_founder_does_not_stop_the_real_cluster(grown):
    """The real cluster waits for a replacement of n1, while n1's second cluster is asked to add n2 and
    n3."""
    await grown.wipe("n1")
    await grown.ready("n2", "n3")
    await grown.shows("n2", lambda view: view["nodes"][0]["state"] == "down")
    await grown.member("n2").placement.controller.change(
        lambda now: changes.replace(now, "n1", ["n2", "n3"])
    )
    await grown.shows("n3", lambda view: view["nodes"][0]["membership"] == "joining")
    await grown.stop()
    await grown.found("n1")
    wanted = changes.members_of(grown.file("n1", "n2", "n3"))
    await grown.member("n1").placement.controller.change(lambda now: changes.apply(now, wanted, 3))
    await grown.boot("n2")
    await refused_as_another_cluster(grown, "n1", "n2")
    assert "n2" not in grown.refusals


async def test_an_old_directory_does_not_stop_a_cluster_that_was_re_created(site, tmp_path):
    await site.found("n1", "n2", "n3")
    await site.stop()
    directory = site.settings.node("n3").data_dir
    directory.rename(tmp_path / "old")
    for node_id in ("n1", "n2"):
        shutil.rmtree(site.settings.node(node_id).data_dir)
    await site.found("n1", "n2", "n3")
    await site.wipe("n3")
    (tmp_path / "old").rename(directory)
    await site.boot("n3")
    peer_errors = site.running["n3"].parts.participation.peer_errors
    await until(lambda: all("wrong_cluster" in peer_errors.get(peer, "") for peer in ("n1", "n2")))
    assert not site.refusals


async def test_nodes_without_a_recorded_id_find_the_same_one(grown):
    """As after an upgrade: the founder has its founding map, the others have only the log."""
    original = grown.founding_id("n1")
    await grown.stop()
    for node_id in ("n2", "n3"):
        grown.put_meta(node_id, {FOUNDING_ID: b""})
        await grown.boot(node_id)
    await until(lambda: grown.founding_id("n2") and grown.founding_id("n3"))
    grown.put_meta("n1", {FOUNDING_ID: b""})
    await grown.boot("n1")
    assert {grown.founding_id(node_id) for node_id in grown.running} == {original}


async def test_a_node_that_joins_a_restored_cluster_learns_the_id_from_a_peer(site):
    site.put_meta("n1", {RESTORED: b"one", GENERATION_OFFSET: b"1000000"})
    await site.found("n1")
    await site.grow("n2")
    assert site.founding_id("n2") == site.founding_id("n1")


@pytest.mark.parametrize("commit", RELEASES)
async def test_the_nodes_of_a_released_cluster_agree_on_an_id(commit, tmp_path):
    config = write_config(unpack(commit, "cluster-3", tmp_path), sorted(CLUSTERS[3]), **SETTINGS)
    nodes = Nodes(load_settings(config))
    await nodes.start()
    found = {node.parts.participation.view.founding_id() for node in nodes.running.values()}
    await nodes.stop()
    assert len(found) == 1
    assert "" not in found


# -- founders that disagree


@pytest.mark.parametrize("restored", [(b"one", b"other"), (b"one", None)])
async def test_founders_restored_differently_are_refused_and_can_start_over(site, restored):
    file = site.file("n1", "n2")
    for node_id, digest in zip(("n1", "n2"), restored, strict=True):
        site.put_meta(node_id, {RESTORED: digest} if digest else {})
        await site.boot(node_id, file)
    await until(lambda: site.refusals.keys() == {"n1", "n2"})
    assert all("allsource restore" in reason for reason in site.refusals.values())
    assert site.member("n1") is site.member("n2") is None
    await site.stop("n1")
    await site.wipe("n2")
    site.put_meta("n2", {RESTORED: b"one"})
    await site.found("n1", "n2")


@pytest.mark.parametrize("name", ["replication_factor", "zones"])
async def test_founders_with_different_config_files_are_rejected_until_they_agree(site, name):
    file = site.file("n1", "n2")
    zoned = tuple(replace(node, zone="a") for node in file.nodes)
    await site.boot("n1", file)
    await site.boot("n2", replace(file, nodes=zoned) if name == "zones" else replace(file, **{name: 1}))
    await until(lambda: site.refusals.keys() == {"n1", "n2"})
    assert all(name in reason for reason in site.refusals.values())
    assert site.member("n1") is site.member("n2") is None
    await site.stop()
    await site.found("n1", "n2")


async def test_a_restored_directory_does_not_join_a_running_cluster(site):
    await site.found("n1")
    site.put_meta("n2", {RESTORED: b"one"})
    await site.boot("n2", site.file("n1", "n2"))
    await until(lambda: "n2" in site.refusals)
    assert [one.id for one in site.member("n1").placement.controller.map.members] == ["n1"]


@pytest.mark.parametrize("meta", [{}, {RESTORED: b"one"}])
async def test_a_restored_directory_does_not_report_itself_as_empty(site, meta):
    site.put_meta("n2", meta)
    await site.boot("n2", site.file("n1", "n2"))
    assert (site.running["n2"].parts._origins.origin().empty is None) == bool(meta)


# -- clients and commands


@pytest.fixture
async def two(site):
    """n1 and n2 each form a separate cluster, with the same configured id and secrets."""
    await site.found("n1")
    await site.found("n2")
    return site


def address(site, node_id):
    return f"127.0.0.1:{site.settings.node(node_id).port}"


async def test_a_client_that_is_given_two_clusters_does_not_open(two, monkeypatch):
    monkeypatch.setattr("allsource.client.opening.COMPARE_S", DEADLINE_S)
    with pytest.raises(ConnectionRefused) as raised:
        await two.client("n1", "n2").open()
    assert raised.value.details["reason"] == "wrong_cluster"


async def test_a_client_with_a_founding_id_uses_only_that_cluster(two):
    addresses = [address(two, "n1"), address(two, "n2")]
    options = {"secret": two.settings.client_secret, "founding_id": two.founding_id("n2")}
    async with Client(addresses, timeout_s=DEADLINE_S, **options) as client:
        await client.append("a", NewEvent.json("T", 1))
    assert [(await two.http(node_id, "/v1/streams/a"))[0] for node_id in ("n1", "n2")] == [404, 200]
    with pytest.raises(ConnectionRefused):
        await Client(addresses[0], **options).open()


async def test_clients_that_outlive_their_cluster_do_not_use_the_next_one(site):
    await site.found("n1")
    options = {"secret": site.settings.client_secret, "timeout_s": DEADLINE_S}
    repository = ClusterRepository(address(site, "n1"), **options)
    async with Client(address(site, "n1"), **options) as client, repository:
        await site.wipe("n1")
        await site.found("n1")
        for call in (lambda: client.append("a", NewEvent.json("T", 1)), repository.count_streams):
            with pytest.raises(ConnectionRefused) as raised:
                await call()
            assert raised.value.details["reason"] == "wrong_cluster"
    with pytest.raises(ConnectionRefused):
        await repository.__aenter__()
    assert (await site.http("n1", "/v1/streams/a"))[0] == 404


async def test_a_client_that_connects_before_the_founding_still_compares(site):
    await site.found("n3")
    await site.boot("n1", site.file("n1", "n2"))
    async with site.client("n1", "n3") as client:
        await site.boot("n2", site.file("n1", "n2"))
        with pytest.raises(ConnectionRefused):  # noqa: PT012
            async with asyncio.timeout(DEADLINE_S):
                while True:
                    await client.cluster()


@pytest.mark.parametrize(("id_at_handshake", "disconnects"), [("", [False]), ("f1", [])])
def test_clients_are_disconnected_only_if_one_has_missed_the_founding_id(id_at_handshake, disconnects):
    bootstrap, calls = SimpleNamespace(founding_id="", conflict=""), []
    unused = dict.fromkeys(("join", "stop", "is_connected", "has_no_events", "describe_empty"))
    origins = Origins(bootstrap, None, None, disconnect=calls.append, **unused)
    bootstrap.founding_id = id_at_handshake
    assert origins.welcome_client() == id_at_handshake
    bootstrap.founding_id = "f1"
    for _ in range(2):
        origins.poll(None, 0)
    assert calls == disconnects


async def test_an_http_caller_can_name_its_cluster(two):
    headers = {FOUNDING_HEADER: (await two.http("n1", "/v1/cluster"))[1]["founding_id"]}
    async with aiohttp.ClientSession(headers=headers) as session:
        for node_id, status, error in (("n1", 201, None), ("n2", 412, "wrong_cluster")):
            url = f"http://127.0.0.1:{two.settings.node(node_id).http_port}/v1/streams/a/events"
            async with session.post(url, json=APPEND) as answer:
                assert (answer.status, (await answer.json()).get("error")) == (status, error)
    assert (await two.http("n2", "/v1/streams/a"))[0] == 404


async def test_membership_commands_stop_at_two_clusters(two):
    async with ClusterApi(two.file("n1", "n2")) as api:
        with pytest.raises(click.ClickException, match="wrong_cluster"):
            await api.map()
    async with ClusterApi(two.file("n2"), two.founding_id("n1")) as api:  # planned with the other one
        with pytest.raises(click.ClickException, match="wrong_cluster"):
            await api.change("remove", {"map_version": 0, "node": "n1"})
