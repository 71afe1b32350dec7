"""Real nodes on loopback: startup, bootstrap, serving both APIs, and every reason to refuse to start."""

import asyncio
import os
import signal
import socket
import subprocess
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import structlog
from structlog.testing import LogCapture

from allsource.cli.app import USAGE
from allsource.cli.control.ports import free_ports
from allsource.cli.targets import connect
from allsource.cli.web import web_of
from allsource.client.cluster_map import members_in
from allsource.cluster.budgets.time_slices import SHARED_US
from allsource.cluster.membership.addresses import AddressBook
from allsource.cluster.membership.changes import apply, founding_map, members_of
from allsource.config.load import load_settings
from allsource.config.schema import NodeSettings, Settings
from allsource.node.bootstrap.join_state import Bootstrap
from allsource.node.daemon import EXIT_OK, EXIT_SETTINGS, Signals, run_node
from allsource.node.replica.exit import EXIT_LEFT, EXIT_STORAGE, EXIT_UNAVAILABLE
from allsource.node.running import start_node
from allsource.node.tuning import SWITCH_INTERVAL_S
from allsource.storage.model.errors import AllsourceError, NoOwner, StorageFault
from allsource.storage.model.events import NewEvent
from tests.cluster.certificates import CLUSTER, CertificateAuthorities
from tests.cluster.live import Route
from tests.node.members import streams_in, until
from tests.node.users import write_users
from tests.support.nodes import Nodes, _quiet, settings_in
from tests.support.server_fixtures import ready_nodes

__all__ = ["_quiet"]


three = ready_nodes(3)


async def test_three_nodes_serve_both_apis(three: Nodes) -> None:
    status, answer = await three.http(
        "n2",
        "/v1/streams/a/events",
        {"expected_version": "no_stream", "events": [{"type": "T", "data": 1}]},
    )
    assert (status, answer["first_version"]) == (201, 1)
    async with three.client() as client:
        result = await client.append("a", [NewEvent.json("T", 2)], expected_version=1)
        assert result.streams[0][2] == 2
        page = await client.read_stream("a")
        assert [event.json() for event in page.events] == [1, 2]
    await three.shows("n3", lambda view: [node["state"] for node in view["nodes"]] == ["up"] * 3)
    await three.shows("n3", lambda view: _owned(view) == [3, 3, 2])


def _owned(view: dict[str, Any]) -> list[int]:
    owners = [row["owner"] for row in view["partitions"]]
    return [owners.count(node) for node in ("n1", "n2", "n3")]


@pytest.mark.long
async def test_everything_acknowledged_is_there_after_a_restart(three: Nodes) -> None:
    async with three.client() as client:
        for number in range(30):
            await client.append(f"s-{number}", [NewEvent.json("T", number)])
    await three.stop()
    await three.start()
    await three.ready()
    async with three.client() as client:
        for number in range(30):
            page = await client.read_stream(f"s-{number}")
            assert [event.json() for event in page.events] == [number]
    await three.shows("n1", lambda view: [node["incarnation"] for node in view["nodes"]] == [2] * 3)


@pytest.mark.long
async def test_a_node_stops_and_rejoins(three: Nodes) -> None:
    async with three.client("n1", "n2") as client:
        await three.running["n3"].leave(2.0)
        await three.stop("n3")
        for number in range(20):
            await client.append(f"s-{number}", [NewEvent.json("T", number)])
        await three.start("n3")
        await three.ready("n3")
        for number in range(20):
            result = await client.append(f"s-{number}", [NewEvent.json("T", number)])
            assert result.streams[0][2] == 2


@pytest.mark.long
async def test_a_hung_data_connection_is_redialled_although_heartbeats_arrive(tmp_path: Path) -> None:
    """n1 reaches n2 and n3 through proxies. Its data connections go permanently silent but stay open."""
    settings = settings_in(tmp_path, 3, suspicion_timeout_ms=1000)
    routes = {node.id: await Route(node.port).open() for node in settings.nodes[1:]}
    nodes = Nodes(settings)
    detours = tuple(
        replace(node, port=routes[node.id].port) if node.id in routes else node for node in settings.nodes
    )
    try:
        await nodes.start("n2", "n3")
        nodes.settings = replace(settings, nodes=detours)
        await nodes.start("n1")
        await nodes.ready()
        led_by_n2 = streams_in(1, 1)[0]
        url = f"/v1/streams/{led_by_n2}/events?timeout=8s"
        body = {"expected_version": "any", "events": [{"type": "T", "data": 1}]}
        assert (await nodes.http("n1", url, body))[0] == 201
        for route in routes.values():
            route.cut("data")
        assert (await nodes.http("n1", url, body))[0] == 201
        view = (await nodes.http("n1", "/v1/cluster"))[1]
        assert [node["state"] for node in view["nodes"]] == ["up"] * 3
    finally:
        await nodes.stop()
        for route in routes.values():
            await route.close()


async def test_a_stopping_node_does_not_suspect_the_peers_it_disconnects(tmp_path: Path) -> None:
    nodes, heard = Nodes(settings_in(tmp_path, 3, suspicion_timeout_ms=5000)), LogCapture()
    await nodes.start("n2", "n3")
    log = structlog.wrap_logger(None, processors=[heard])
    nodes.running["n1"] = await start_node(nodes.settings, "n1", log)
    await nodes.ready()
    await nodes.stop("n1")
    await nodes.stop()
    assert heard.entries
    assert not [entry for entry in heard.entries if entry["event"] == "peer is suspect"]


async def test_a_first_start_waits_for_all_members(tmp_path: Path) -> None:
    nodes = Nodes(settings_in(tmp_path, 3))
    await nodes.start("n1", "n2")
    try:
        first = nodes.running["n1"]
        await until(lambda: ["n3" in why for why in first.parts.participation.waits_for()] == [True])
        status, answer = await nodes.http("n1", "/health/ready")
        assert (status, "n3" in answer["message"]) == (503, True)
        body = {"expected_version": "any", "events": [{"type": "T", "data": 1}]}
        status, answer = await nodes.http("n1", "/v1/streams/a/events", body)
        assert (status, answer["error"], answer["definite"]) == (503, NoOwner.code, True)
        assert (await nodes.http("n1", "/v1/cluster"))[0] == 200
        await nodes.start("n3")
        await nodes.ready()
        assert (await nodes.http("n1", "/v1/streams/a/events", body))[0] == 201
    finally:
        await nodes.stop()


async def test_a_wiped_node_does_not_participate(three: Nodes, tmp_path: Path) -> None:
    await three.stop("n3")
    wiped = replace(
        three.settings,
        nodes=tuple(
            replace(node, data_dir=tmp_path / "wiped") if node.id == "n3" else node
            for node in three.settings.nodes
        ),
    )
    newcomer = three.running["n3"] = await start_node(wiped, "n3", structlog.get_logger())
    part = newcomer.parts.participation
    await until(lambda: {"n1", "n2"} <= part.peer_errors.keys())
    assert "identity_changed" in part.peer_errors["n1"]
    assert part.member is None
    status, answer = await three.http("n3", "/health/ready")
    assert status == 503
    assert "no agreement with n1: identity_changed" in answer["message"]
    assert (await three.http("n3", "/v1/cluster"))[1]["durability"] == "fsync"
    body = {"expected_version": "any", "events": [{"type": "T", "data": 1}]}
    assert (await three.http("n1", "/v1/streams/a/events", body))[0] == 201


async def test_a_node_with_another_secret_is_rejected(three: Nodes, tmp_path: Path) -> None:
    await three.stop("n3")
    settings = replace(three.settings, secret="another secret")
    stranger = three.running["n3"] = await start_node(settings, "n3", structlog.get_logger())
    peer_errors = stranger.parts.participation.peer_errors
    await until(lambda: {"n1", "n2"} <= peer_errors.keys())
    assert "wrong_secret" in peer_errors["n1"]


# -- refusals to start


async def refused(settings: Settings, node_id: str = "n1") -> AllsourceError:
    with pytest.raises(AllsourceError) as caught:
        await start_node(settings, node_id, structlog.get_logger())
    return caught.value


@pytest.mark.parametrize("which", ["port", "http_port"])
async def test_a_port_in_use(tmp_path: Path, which: str) -> None:
    settings = settings_in(tmp_path, 1)
    port = getattr(settings.nodes[0], which)
    with socket.socket() as holder:
        holder.bind(("127.0.0.1", port))
        holder.listen()
        error = await refused(settings)
    assert str(port) in error.message
    assert "in use" in error.message
    await refused_to_be_refused(settings)


async def refused_to_be_refused(settings: Settings) -> None:
    """Check that the failed start left nothing behind: the next start succeeds."""
    node = await start_node(settings, "n1", structlog.get_logger())
    await node.stop()


async def test_a_directory_in_use(tmp_path: Path) -> None:
    settings = settings_in(tmp_path, 1)
    node = await start_node(settings, "n1", structlog.get_logger())
    port, http_port = free_ports(2)
    other_ports = replace(settings.nodes[0], port=port, http_port=http_port)
    error = await refused(replace(settings, nodes=(other_ports,)))
    await node.stop()
    assert isinstance(error, StorageFault)
    assert str(os.getpid()) in error.message


async def test_a_config_file_with_more_nodes_does_not_change_an_existing_cluster(tmp_path: Path) -> None:
    settings = settings_in(tmp_path, 1)
    node = await start_node(settings, "n1", structlog.get_logger())
    await node.stop()
    node = await start_node(settings_in(tmp_path, 2), "n1", structlog.get_logger())
    member = node.parts.participation.member
    assert member is not None, "it waits for nobody"
    assert [one.id for one in member.placement.reconciler.map.members] == ["n1"]
    await node.stop()


@pytest.mark.long
async def test_a_late_founder_starts_with_the_same_voters_as_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The others have changed the membership meanwhile. If the late founder listed the new members in its
    config file, it would start each log with different voters than its peers did."""
    nodes = Nodes(settings := settings_in(tmp_path, 3))
    n1, n2, n3 = settings.nodes
    nobody, port, http_port = free_ports(3)
    n4 = NodeSettings("n4", "127.0.0.1", port, http_port, tmp_path / "n4")
    more = replace(settings, nodes=(n1, n2, n3, n4))
    monkeypatch.setattr(AddressBook, "announce", lambda book, peer, at: book[peer])  # n3 must not find n2
    await nodes.start("n1", "n2")
    nodes.settings = replace(settings, nodes=(n1, replace(n2, port=nobody), n3))
    await nodes.start("n3")
    await nodes.shows("n1", lambda view: view["map_version"] == 1)
    first = nodes.running["n1"].parts.participation.member
    assert first is not None
    await first.placement.controller.change(partial(apply, wanted=members_of(more), replication_factor=3))
    await nodes.shows("n2", lambda view: len(view["nodes"]) == 4)

    await nodes.stop("n3")
    nodes.settings = more
    await nodes.start("n3")
    late = nodes.running["n3"].parts.participation
    await until(lambda: "a cluster of n1, n2, n3, and" in late.peer_errors.get("n2", ""))
    await nodes.stop("n3")
    nodes.settings = settings
    await nodes.start("n3")
    await nodes.shows("n3", lambda view: len(view["nodes"]) == 4)
    await nodes.stop()


def test_a_removed_node_does_not_start_again(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    settings = settings_in(tmp_path, 1)

    async def take_out() -> None:
        node = await start_node(settings, "n1", structlog.get_logger())
        storage = node.parts.storage
        known = Bootstrap(storage, "n1", storage.identity.replica_id, founding_map(settings), incarnation=9)
        known.adopt(replace(known.map, version=5, members=()))
        await node.stop()

    asyncio.run(take_out())
    assert run_node(settings, "n1") == EXIT_LEFT
    assert "start the node with an empty data directory" in capsys.readouterr().err


def test_a_node_that_does_not_exist(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run_node(settings_in(tmp_path, 1), "n9") == EXIT_SETTINGS
    assert "n9" in capsys.readouterr().err


@pytest.mark.parametrize(
    "named", ["auth: {users_file: none}", "tls: {cert: none, key: none, peer_ca: none}"]
)
def test_files_named_by_the_configuration_are_validated_with_it(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], named: str
) -> None:
    config = tmp_path / "alone.yaml"
    config.write_text(f"{alone()}{named}\n")
    assert run_node(load_settings(config), "n1") == EXIT_SETTINGS == USAGE
    assert "none cannot be read" in capsys.readouterr().err.replace(":", "")


def test_a_foreign_directory_gives_a_one_line_error(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    settings = settings_in(tmp_path, 1)
    settings.nodes[0].data_dir.mkdir()
    (settings.nodes[0].data_dir / "thesis.txt").write_text("not yours")
    assert run_node(settings, "n1") == EXIT_STORAGE
    assert len(capsys.readouterr().err.strip().splitlines()) == 1


RUN_WITHOUT_ROOM = """
import resource, sys
resource.setrlimit(resource.RLIMIT_FSIZE, (0, resource.RLIM_INFINITY))
from allsource.cli import main
main()
"""


@pytest.mark.process
def test_a_start_on_a_full_disk_gives_a_one_line_error_and_its_own_status(tmp_path: Path) -> None:
    """No file may grow, which simulates a full disk."""
    config = tmp_path / "alone.yaml"
    text = alone()
    config.write_text(text)
    config.chmod(0o600)
    command = [sys.executable, "-c", RUN_WITHOUT_ROOM, "node", str(config), "--id", "n1"]
    # Under scripts/test --coverage, the process would also write a coverage file.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("COVERAGE")}
    ran = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False, env=environment)
    assert ran.returncode == EXIT_STORAGE, ran.stderr
    assert [line for line in ran.stderr.splitlines() if "the disk is full" in line]
    assert "Errno" not in ran.stderr
    assert "Traceback" not in ran.stderr


def test_a_port_in_use_gives_a_one_line_error(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    settings = settings_in(tmp_path, 1)
    with socket.socket() as holder:
        holder.bind(("127.0.0.1", settings.nodes[0].port))
        holder.listen()
        assert run_node(settings, "n1") == EXIT_UNAVAILABLE
    assert len(capsys.readouterr().err.strip().splitlines()) == 1


# -- signals

CONFIG = """\
cluster_name: alone
secret: only for this test
nodes:
  - {{id: n1, host: 127.0.0.1, port: {port}, http_port: {http_port}, data_dir: data}}
"""


def alone() -> str:
    """The config file of a single-node cluster, with the data directory next to it."""
    port, http_port = free_ports(2)
    return CONFIG.format(port=port, http_port=http_port)


@pytest.mark.process
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_a_signal_stops_a_node_gracefully(tmp_path: Path, number: signal.Signals) -> None:
    signal.signal(number, signal.SIG_DFL)  # a child inherits an ignored signal from `nohup` or a shell
    port, http_port = free_ports(2)
    config = tmp_path / "alone.yaml"
    config.write_text(CONFIG.format(port=port, http_port=http_port))
    command = [sys.executable, "-m", "allsource", "node", str(config), "--id", "n1"]
    process = subprocess.Popen(command, stderr=subprocess.PIPE, text=True)
    begun = []
    config.chmod(0o644)
    try:
        assert process.stderr is not None
        for line in process.stderr:
            begun.append(line)
            if "leads" in line:
                break
        process.send_signal(number)
        rest = process.stderr.read()
        assert process.wait(10) == EXIT_OK
        assert "stopped" in rest
        assert str(tmp_path / "data") in "".join(begun), "where its data is: from the file's folder"
        assert f"chmod 600 {config}" in "".join(begun)
        made = [tmp_path / "data", *(tmp_path / "data").rglob("*")]
        assert len(made) > 5
        assert [path for path in made if path.stat().st_mode & 0o077] == [], "made for its own user alone"
        assert "Traceback" not in rest
    finally:
        process.kill()
        process.wait()
        process.stderr.close()


POLLS_SELDOM = """
from allsource.node.admission import watcher
from allsource.cli import main
watcher.POLL_S = 3600.0
main()
"""


@pytest.mark.process
def test_sighup_reloads_the_users_immediately(tmp_path: Path) -> None:
    config, users = tmp_path / "alone.yaml", tmp_path / "users.yaml"
    text = alone()
    config.write_text(f"{text}auth: {{users_file: users.yaml}}\n")
    config.chmod(0o600)
    users.write_text("- name: orders\n")
    users.chmod(0o644)
    command = [sys.executable, "-c", POLLS_SELDOM, "node", str(config), "--id", "n1"]
    process = subprocess.Popen(command, stderr=subprocess.PIPE, text=True)
    try:
        assert process.stderr is not None
        begun = []
        for line in process.stderr:
            begun.append(line)
            if "leads" in line:
                break
        assert f"chmod 600 {users}" in "".join(begun), "who may do what is nobody else's to know"
        write_users(users, {"name": "orders"}, {"name": "billing"})
        process.send_signal(signal.SIGHUP)
        assert next(line for line in process.stderr if "reload users" in line and "added billing" in line)
        process.send_signal(signal.SIGTERM)
        process.stderr.read()
        assert process.wait(10) == EXIT_OK
    finally:
        process.kill()
        process.wait()
        process.stderr.close()


@pytest.mark.process
def test_sighup_reloads_the_certificates(tmp_path: Path) -> None:
    """SIGHUP must not end a node without users. No client connects, since that also triggers a reload."""
    authorities, config = CertificateAuthorities(tmp_path), tmp_path / "alone.yaml"
    authorities.files("n1")
    text = alone().replace("alone", CLUSTER)
    config.write_text(f"{text}tls: {{cert: n1.pem, key: n1.key, peer_ca: nodes-ca.pem}}\n")
    command = [sys.executable, "-m", "allsource", "node", str(config), "--id", "n1"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert process.stderr is not None
            assert next((line for line in process.stderr if "leads" in line), "")
            authorities.files("n1")
            process.send_signal(signal.SIGHUP)
            assert next((line for line in process.stderr if "new certificates" in line), "")
            process.send_signal(signal.SIGTERM)
            process.stderr.read()
            assert process.wait(10) == EXIT_OK
        finally:
            process.kill()


async def test_sighup_does_not_stop_a_node_started_with_nohup() -> None:
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    Signals(asyncio.get_running_loop())
    assert signal.getsignal(signal.SIGHUP) is signal.SIG_IGN


HANGS_UP_EARLY = """
import os, signal
from allsource.node import running
from allsource.cli import main
look = running._recheck_quarantined
running._recheck_quarantined = lambda *found: (os.kill(os.getpid(), signal.SIGHUP), look(*found))
main()
"""


@pytest.mark.process
def test_sighup_does_not_end_a_node_that_is_about_to_load_its_users(tmp_path: Path) -> None:
    config = tmp_path / "alone.yaml"
    text = alone()
    config.write_text(f"{text}auth: {{users_file: users.yaml}}\n")
    write_users(tmp_path / "users.yaml", {"name": "orders"})
    command = [sys.executable, "-c", HANGS_UP_EARLY, "node", str(config), "--id", "n1"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert process.stderr is not None
            assert next((line for line in process.stderr if "leads" in line), ""), "it was ended"
        finally:
            process.kill()


async def test_a_moved_node_logs_how_to_update_its_address(tmp_path: Path) -> None:
    """Guards against peers dialling the old address without any warning."""
    settings = settings_in(tmp_path, 1)
    await (await start_node(settings, "n1", structlog.get_logger())).stop()
    moved = replace(settings, nodes=(replace(settings.nodes[0], port=free_ports(1)[0]),))
    with structlog.testing.capture_logs() as logs:
        await (await start_node(moved, "n1", structlog.get_logger())).stop()
    (warning,) = [one for one in logs if one["log_level"] == "warning"]
    assert "allsource cluster apply" in warning["event"]
    assert warning["in_map"][1] == settings.nodes[0].port


async def test_nodes_at_ipv6_addresses_are_found_by_all(tmp_path: Path) -> None:
    """Commands must find them through the config file, and clients through the map that one node
    returns."""
    settings = settings_in(tmp_path, 1)
    settings = replace(settings, nodes=(replace(settings.nodes[0], host="::1"),))
    node = await start_node(settings, "n1", structlog.get_logger())
    try:
        async with connect(settings) as client:
            await client.append("a", [NewEvent.json("T", 1)])
            (row,) = (await client.cluster())["nodes"]
        assert members_in({"nodes": [row]}) == {"n1": ("::1", settings.nodes[0].port)}
        await until(lambda: not node.parts.participation.waits_for())
        url = web_of(settings).url(row["http_address"], "/health/ready")
        async with aiohttp.ClientSession() as session, session.get(url) as answer:
            assert answer.status == 200
    finally:
        await node.stop()


async def test_a_directory_accessible_to_other_users_causes_a_warning(tmp_path: Path) -> None:
    settings = settings_in(tmp_path, 1)
    settings.nodes[0].data_dir.mkdir()
    settings.nodes[0].data_dir.chmod(0o755)
    with structlog.testing.capture_logs() as logs:
        node = await start_node(settings, "n1", structlog.get_logger())
        await node.stop()
    (warning,) = [one for one in logs if one["log_level"] == "warning"]
    assert warning["run"] == f"chmod -R go-rwx {settings.nodes[0].data_dir}"


def test_a_finished_sync_requests_the_gil_within_the_shortest_time_slice() -> None:
    # Otherwise each loop iteration restarts the sync thread's wait, for as long as the node is busy.
    assert 4 * SWITCH_INTERVAL_S * 1_000_000 <= SHARED_US
