"""Every setting has an answer to two questions: what happens while the nodes disagree about it, and what
happens to stored data when it is lowered or changed?

A `Harmless` setting runs with both of its values in one cluster, and then with the low one over stored
data. A `Refused` one must be named in the error. A `Procedure` names the test of its steps.
"""

from collections import Counter
from dataclasses import replace
from typing import Any, NamedTuple

import pytest
import structlog

from allsource.config.fields import all_settings, fields_of
from allsource.config.schema import AuthSettings, NodeSettings
from allsource.config.values import GIB, KIB, MIB
from allsource.node.peer_requests import PeerRequests
from allsource.node.replica.member import ServingNode
from allsource.node.running import start_node
from allsource.storage.model.errors import AllsourceError
from allsource.storage.model.events import NewEvent
from tests.node.members import streams_in, until
from tests.support.checkout import ROOT
from tests.support.nodes import Nodes, settings_in

DAY_MS = 86_400_000


class Harmless(NamedTuple):
    disagreement: str
    lowered: str
    low: Any
    high: Any


class Refused(NamedTuple):
    disagreement: str
    lowered: str
    other: Any


class Procedure(NamedTuple):
    disagreement: str
    lowered: str
    test: str


OWN = "It concerns only the node that has it."
ENTRY = "The node that takes a request applies its own value."
UNSTORED = "Nothing stored depends on it."
SIZE = "It bounds new appends. Stored events are still replicated and read."
PAGE = "Pages get smaller, and hold at least one append."
BY_MAP = "The cluster map decides. Founders that disagree are refused."
EMPTY = "No data moves or is removed. The peers refuse a node whose store is empty until it is replaced."
MODES = "Adjacent modes work together. A peer that skips one cannot connect."
ROTATION, TLS = "integration/test_rotation.py", "integration/test_tls.py"
SECURING, REFUSALS = "integration/test_secure_running_cluster.py", "integration/test_refusals.py"
FOUNDERS, MOVED = "tests/node/bootstrap/test_origins.py", "tests/node/test_moved_nodes.py"
LISTENING, MACHINES = "tests/node/test_listen_addresses.py", "tests/config/test_machines.py"

ANSWERS = {
    "cluster_name": Harmless("It is a label, if cluster_id is set and TLS is off.", UNSTORED, "a", "b"),
    "cluster_id": Refused(
        "The handshake fails.", "The store does not open.", "1" * 8 + "-1111" * 3 + "-" + "1" * 12
    ),
    "partitions": Refused("A founder or a new node is refused.", "The store does not open.", 4),
    "secret": Procedure("The handshake fails, unless previous_secret matches.", UNSTORED, ROTATION),
    "previous_secret": Harmless("It is one more accepted key.", UNSTORED, "", "an older secret"),
    "client_secret": Procedure("A node rejects the clients of the other secret.", UNSTORED, ROTATION),
    "previous_client_secret": Harmless("It is one more accepted key.", UNSTORED, "", "an older key"),
    "insecure": Harmless(OWN, UNSTORED, False, True),
    "listen": Harmless(OWN, UNSTORED, "", "127.0.0.1"),
    "http_listen": Harmless(OWN, UNSTORED, "", "127.0.0.1"),
    "replication_factor": Procedure(BY_MAP, "No replica is removed until the file is applied.", FOUNDERS),
    "heartbeat_interval": Harmless("Each node uses the shortest of its peers.", UNSTORED, 20, 10_000),
    "suspicion_timeout": Harmless("A failover waits for a quorum's timeouts.", UNSTORED, 1000, 60_000),
    "reassign_after": Harmless("The longest time counts.", UNSTORED, 1000, DAY_MS),
    "durability": Harmless("The weaker guarantee holds.", "Synced events stay.", "os", "fsync"),
    "limits.event_bytes_max": Harmless(ENTRY, SIZE, KIB, MIB),
    "limits.append_bytes_max": Harmless(ENTRY, SIZE, 2 * KIB, 8 * MIB),
    "limits.append_events_max": Harmless(ENTRY, SIZE, 1, 10_000),
    "limits.frame_bytes_max": Harmless("It bounds the frames of clients.", SIZE, 2 * MIB, 16 * MIB),
    "limits.uncommitted_bytes_max": Harmless("The leader's value applies.", SIZE, 64 * KIB, 32 * MIB),
    "limits.read_events_max": Harmless(ENTRY, PAGE, 1, 10_000),
    "limits.read_bytes_max": Harmless(ENTRY, PAGE, 64 * KIB, 4 * MIB),
    "limits.held_bytes_max": Harmless(OWN, SIZE, 32 * MIB, 256 * MIB),
    "limits.queue_capacity": Harmless("The leader's value applies.", UNSTORED, 1, 65_536),
    "limits.request_timeout": Harmless("A forwarded request keeps its deadline.", UNSTORED, 2000, 600_000),
    "limits.disk_free_bytes_min": Harmless("A node below its reserve only follows.", UNSTORED, 0, MIB),
    "limits.checkpoints_max": Harmless(OWN, "Checkpoints stay, and new ones are refused.", 1, 1000),
    "limits.reserved_streams": Harmless(
        "The leader's value applies, and over HTTP also that of the node that takes the request.",
        "Such streams stay readable, and accept appends that expect them to exist.",
        "refuse",
        "allow",
    ),
    "storage.backend": Procedure("Replication is the same for all backends.", EMPTY, REFUSALS),
    "storage.dsn": Procedure("Each node may have its own server.", EMPTY, REFUSALS),
    "storage.write_buffer_bytes": Harmless(OWN, "A larger log is still replayed.", MIB, 8 * MIB),
    "storage.block_cache_bytes": Harmless(OWN, UNSTORED, MIB, 128 * MIB),
    "storage.background_jobs": Harmless(OWN, UNSTORED, 1, 4),
    "storage.scrub_bytes_per_s": Harmless(OWN, "Corruption is found later.", 0, GIB),
    "storage.copy_bytes_min": Harmless(OWN, "Smaller partitions arrive as tables.", 0, 1024 * GIB),
    "storage.catch_up_bytes_per_s": Harmless(
        "The leader's value applies.", "The status reports a replica that cannot catch up.", MIB, GIB
    ),
    "scavenge.deduplication_window": Harmless(
        "A retry of deleted events is recognized for at least the shortest window.",
        "The ids of deleted events are forgotten sooner. Other events keep theirs.",
        0,
        365 * DAY_MS,
    ),
    "scavenge.loop_percent": Harmless(OWN, "Deleted data is removed later.", 1, 100),
    "scavenge.purge_interval": Harmless(OWN, "Deleted data is removed sooner.", 1000, 3650 * DAY_MS),
    "scavenge.backup_wait": Harmless(OWN, "Deleted data is removed sooner.", 0, 365 * DAY_MS),
    "http.allowed_hosts": Harmless(ENTRY, UNSTORED, (), ("events.example",)),
    "http.msgpack_data": Harmless(
        "A msgpack client gets each node's own form.", "Events are stored as JSON text.", "bin", "values"
    ),
    "http.trusted_proxies": Harmless(ENTRY, UNSTORED, (), ("10.0.0.0/8",)),
    "http.console": Harmless("The console cannot ask a node that has it off.", UNSTORED, False, True),
    "http.allowed_origins": Harmless(ENTRY, UNSTORED, (), ("https://shop.example",)),
    "tls.cert": Procedure("Each node has its own.", UNSTORED, TLS),
    "tls.key": Procedure("Each node has its own.", UNSTORED, TLS),
    "tls.peer_ca": Procedure("A peer whose CA is missing cannot connect.", UNSTORED, TLS),
    "tls.ca": Procedure(ENTRY, UNSTORED, TLS),
    "tls.mode": Procedure(MODES, UNSTORED, SECURING),
    "auth.users_file": Procedure(ENTRY, UNSTORED, SECURING),
    "auth.anonymous": Procedure(ENTRY, UNSTORED, SECURING),
    "log.format": Harmless(OWN, UNSTORED, "console", "json"),
    "log.level": Harmless(OWN, UNSTORED, "debug", "error"),
    "nodes.id": Procedure(BY_MAP, "The store does not open.", REFUSALS),
    "nodes.host": Procedure("A node tells its peers where it listens.", UNSTORED, MOVED),
    "nodes.port": Procedure("A node tells its peers where it listens.", UNSTORED, MOVED),
    "nodes.http_port": Procedure("A node tells its peers where it listens.", UNSTORED, MOVED),
    "nodes.data_dir": Procedure(OWN, EMPTY, REFUSALS),
    "nodes.zone": Procedure(BY_MAP, "No replica moves until the file is applied.", FOUNDERS),
    "nodes.listen": Procedure(OWN, UNSTORED, LISTENING),
    "nodes.http_listen": Procedure(OWN, UNSTORED, LISTENING),
    "nodes.processes": Procedure(
        BY_MAP, "A node that has data keeps running until it is removed.", MACHINES
    ),
}


def of_kind(kind):
    return {key: answer for key, answer in ANSWERS.items() if isinstance(answer, kind)}


def changed(settings, values):
    fields = dict(all_settings())
    for key, value in values.items():
        section, change = key.rpartition(".")[0], {fields[key].field: value}
        if section:
            change = {section: replace(getattr(settings, section), **change)}
        settings = replace(settings, **change)
    return settings


def extreme(settings, end):
    return changed(settings, {key: getattr(answer, end) for key, answer in of_kind(Harmless).items()})


@pytest.mark.completeness
def test_every_setting_has_its_answers():
    keys = [*dict(all_settings()), *(f"nodes.{key}" for key in fields_of(NodeSettings))]
    assert sorted(ANSWERS) == sorted(keys)
    assert all(answer.disagreement and answer.lowered for answer in ANSWERS.values())
    assert all(answer.low != answer.high for answer in of_kind(Harmless).values())
    assert all((ROOT / answer.test).is_file() for answer in of_kind(Procedure).values())


async def test_nodes_that_disagree_serve_and_lowered_settings_keep_the_events(tmp_path, monkeypatch):
    beats, receive = Counter(), ServingNode.beat

    def counted(member, peer, beat):
        beats[peer, member.core.node_id] += 1
        receive(member, peer, beat)

    monkeypatch.setattr(ServingNode, "beat", counted)
    nodes = Nodes(base := settings_in(tmp_path, 3))
    low, high = extreme(base, "low"), extreme(base, "high")
    streams = [streams_in(partition, 1)[0] for partition in range(base.partitions)]

    async def write_and_read(count):
        await nodes.ready()
        async with nodes.client() as client:
            for stream in streams:
                await client.append(stream, [NewEvent.json("Counted", count)])
        for node in nodes.running:
            for stream in streams:
                status, page = await nodes.http(node, f"/v1/streams/{stream}/events?from=1&limit=1")
                assert (status, page["events"][0]["data"]) == (200, 1)
                status, page = await nodes.http(node, f"/v1/streams/{stream}/events?from={count}")
                assert (status, page["events"][0]["data"]) == (200, count)

    try:
        for node, nodes.settings in (("n1", low), ("n2", high), ("n3", high)):
            await nodes.start(node)
        await write_and_read(1)
        # At their own interval of 10 s, the others would send too few within the time limit.
        await until(lambda: min(beats["n2", "n1"], beats["n3", "n1"]) > 50, "heartbeats at n1's interval")
        await nodes.stop()
        nodes.settings = low
        await nodes.start()
        await write_and_read(2)
    finally:
        await nodes.stop()


@pytest.mark.parametrize("key", of_kind(Refused))
async def test_a_setting_that_cannot_change_is_refused_with_its_name(key, tmp_path):
    nodes = Nodes(settings_in(tmp_path, 1))
    await nodes.start()
    await nodes.stop()
    with pytest.raises(AllsourceError, match=f"correct data_dir or {key}"):
        await start_node(changed(nodes.settings, {key: ANSWERS[key].other}), "n1", structlog.get_logger())


@pytest.mark.parametrize(
    ("known", "status"), [("the old secret", 200), ("the new secret", 200), ("a third one", 401)]
)
async def test_a_peer_that_knows_one_secret_of_a_rotation_accepts_requests(known, status, tmp_path):
    users = tmp_path / "users.yaml"
    users.write_text("[]\n")
    nodes = Nodes(settings_in(tmp_path, 1, secret=known, auth=AuthSettings(str(users))))
    address = f"127.0.0.1:{nodes.settings.nodes[0].http_port}"
    peers = PeerRequests(lambda: {"n1": address}, ("the new secret", "the old secret"), None)
    await nodes.start()
    try:
        response, _ = await peers.send("n1", "GET", "/v1/cluster", b"", {})
        assert response.status == status
        bodies, failures = await peers.ask("GET", "/v1/cluster", b"", '"0"')
        assert (len(bodies), len(failures)) == ((1, 0) if status == 200 else (0, 1))
    finally:
        await peers.close()
        await nodes.stop()
