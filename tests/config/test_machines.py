"""`processes` on an entry: its nodes, their collisions, and their shares of the machine."""

import json
from pathlib import Path

import pytest
import yaml

from allsource.config import machines
from allsource.config.fields import describe
from allsource.config.listening import http_listen_address, listen_address, nodes_named
from allsource.config.machines import AUTO_PROCESSES_MAX, nodes_to_run, process_of, share_of
from allsource.config.schema import NODES_MAX, Settings
from allsource.config.values import MIB
from tests.config.conftest import REACHABLE, Faults, Load


def file(*entries: str, more: str = "") -> str:
    """A file whose entry i is on line 4 + i. An entry has the id n<i+1>, a loopback address of its own and
    the ports 7001 and 8001, unless it sets them."""
    lines = ["cluster_name: demo", "secret: correct horse", "nodes:"]
    for number, entry in enumerate(entries, 1):
        keys = {"id": f"n{number}", "host": f"127.0.0.{number}", "port": 7001, "http_port": 8001}
        lines.append(f"  - {json.dumps(keys | yaml.safe_load(f'{{{entry}}}'))}")
    return "\n".join([*lines, more])


def store(settings: Settings, number: int, **identity: str) -> None:
    node = process_of(settings.machines[0], number)
    node.data_dir.mkdir(parents=True)
    marker = {"cluster_id": settings.cluster_id, "node_id": node.id, **identity}
    (node.data_dir / "FORMAT").write_text(json.dumps(marker))


@pytest.fixture(autouse=True)
def ample_memory(monkeypatch) -> None:
    monkeypatch.setattr(machines, "usable_memory", lambda: 1 << 40)


def running(settings: Settings, cores: int = 1) -> list[str]:
    return [node.id for node in nodes_to_run(settings, "n1", cores)]


def test_the_first_process_is_the_entry_and_the_others_follow_it(load: Load, tmp_path: Path) -> None:
    (plain,) = load(file("data_dir: disk/events/, zone: a"), whole=True).nodes
    settings = load(file("data_dir: disk/events/, zone: a, processes: 3"), whole=True)
    assert [(n.id, n.port, n.http_port, n.data_dir, n.zone, n.machine) for n in settings.nodes] == [
        (plain.id, plain.port, plain.http_port, plain.data_dir, "a", ""),
        ("n1-2", 7002, 8002, tmp_path / "disk/events-2", "a", "n1"),
        ("n1-3", 7003, 8003, tmp_path / "disk/events-3", "a", "n1"),
    ]
    assert settings.nodes_of("n1") == settings.nodes
    assert settings.replication_factor == 1


def test_listen_ports_rise_too(load: Load) -> None:
    settings = load(file("listen: '[::1]:9001', http_listen: '::1', processes: 2"), whole=True)
    second = settings.node("n1-2")
    assert listen_address(settings, second) == ("::1", 9002)
    assert http_listen_address(settings, second) == ("::1", 8002)


def test_a_host_name_selects_the_entry(load: Load) -> None:
    settings = load(file("host: db1.lan, processes: 3"), whole=True, env=REACHABLE)
    assert [node.id for node in nodes_named(settings, "db1")] == ["n1"]


def test_the_description_lists_entries(load: Load) -> None:
    described = yaml.safe_load(describe(load(file("processes: 2", "processes: auto", ""), whole=True)))
    assert [node.get("processes") for node in described["nodes"]] == [2, "auto", None]


@pytest.mark.parametrize(
    ("text", "line", "key", "message"),
    [
        (file("processes: 0"), 4, "nodes[0].processes", "auto, or 1 to"),
        (file("processes: many"), 4, "nodes[0].processes", "auto, or 1 to"),
        (file("processes: 2, port: x"), 4, "nodes[0].port", "whole number"),
        (file("processes: 2", "id: n1-2"), 5, "nodes[1].id", "n1-2 (nodes[0].processes)"),
        (file("id: n2-2", "processes: 2"), 5, "nodes[1].processes", "nodes[0].id"),
        (file("processes: 3", "host: 127.0.0.1, port: 7003, http_port: 1"), 5, "nodes[1].port", "n1-3"),
        (file("processes: auto", "host: 127.0.0.1, port: 7016, http_port: 1"), 5, "nodes[1].port", "auto"),
        (file("processes: 4, http_port: 7002"), 4, "nodes[0].processes", "127.0.0.1:7002"),
        (file("processes: 3, port: 65534"), 4, "nodes[0].processes", "65536"),
        (file("processes: 2, listen: '127.0.0.1:65535'"), 4, "nodes[0].processes", "65536"),
        (file("processes: 2, listen: '127.0.0.1:8000'"), 4, "nodes[0].http_listen", "2 apart"),
        (file(f"processes: 2, id: {'n' * 63}"), 4, "nodes[0].processes", "64 characters"),
        (
            file("processes: 2, data_dir: d", "host: 127.0.0.1, port: 1, http_port: 2, data_dir: d-2"),
            5,
            "nodes[1].data_dir",
            "n1-2",
        ),
        (file(f"processes: {NODES_MAX}", ""), 3, "nodes", f"{NODES_MAX + 1} nodes"),
        (file("processes: 3", more="replication_factor: 3"), 5, "replication_factor", "machines (1)"),
        (file("processes: auto", more="storage: {backend: memory}"), 4, "nodes[0].processes", "a number"),
    ],
)
def test_a_mistake_is_reported_once_with_its_line(
    faults: Faults, text: str, line: int, key: str, message: str
) -> None:
    (fault,) = faults(text, whole=True)
    assert (fault.line, fault.key) == (line, key)
    assert message in fault.message


def test_auto_lists_only_the_first_node_and_runs_one_for_each_core(load: Load) -> None:
    settings = load(file(*["processes: auto"] * 3), whole=True)
    assert [node.id for node in settings.nodes] == ["n1", "n2", "n3"]
    assert running(settings, cores=3) == ["n1", "n1-2", "n1-3"]
    assert 3 < len(running(settings, cores=500)) <= min(AUTO_PROCESSES_MAX, NODES_MAX // 3)
    few = load(file("processes: auto", more="partitions: 2"), whole=True)
    assert running(few, cores=8) == ["n1", "n1-2"]


@pytest.mark.parametrize("processes", ["auto", "1"])
def test_a_node_with_data_runs_although_the_count_has_fallen(load: Load, processes: str) -> None:
    settings = load(file(f"processes: {processes}"), whole=True)
    store(settings, 3)
    store(settings, 4, cluster_id="another")
    assert running(settings) == ["n1", "n1-3"]
    assert running(load(file(""), whole=True)) == ["n1"]


@pytest.mark.parametrize(("mebibytes", "count"), [(100, 1), (1024, 1), (2048, 3), (4096, 8)])
def test_auto_stays_within_the_memory(load: Load, monkeypatch, mebibytes: int, count: int) -> None:
    monkeypatch.setattr(machines, "usable_memory", lambda: mebibytes << 20)
    settings = load(file("processes: auto"), whole=True)
    assert len(running(settings, cores=8)) == count
    store(settings, 9)
    assert running(settings, cores=8)[count:] == ["n1-9"]


def test_processes_share_memory_and_threads(load: Load) -> None:
    whole = load("storage: {block_cache_bytes: 1GiB, background_jobs: 8}\n")
    assert share_of(whole, 1) == whole
    assert share_of(whole, 4).storage.processes == 4
    quarter, least = share_of(whole, 4), share_of(whole, 64)
    assert (quarter.storage.block_cache_bytes, quarter.storage.write_buffer_bytes) == (256 * MIB, 16 * MIB)
    assert (quarter.storage.background_jobs, quarter.limits.held_bytes_max) == (2, 64 * MIB)
    assert (least.storage.background_jobs, least.storage.write_buffer_bytes) == (1, 8 * MIB)
    assert least.limits.held_bytes_max == 2 * whole.limits.frame_bytes_max
