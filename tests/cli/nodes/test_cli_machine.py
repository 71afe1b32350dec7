"""What `allsource node` runs for an entry with `processes`."""

import asyncio
import json
import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from allsource.cli.app import run
from allsource.cli.control.cluster import write_config
from allsource.cli.nodes import machine
from allsource.config import machines
from allsource.config.load import load_settings
from allsource.node import daemon
from allsource.node.replica.exit import EXIT_STORAGE


@pytest.fixture
def started(monkeypatch):
    """The arguments with which the command would run a node or a supervisor."""
    arguments = {}

    def run_node(settings, node_id, **options):
        arguments.update(settings=settings, node=node_id, **options)
        return 0

    def supervise(settings, file, nodes, options, warnings):
        arguments.update(supervised=[node.id for node in nodes], options=options)
        return 0

    monkeypatch.setattr(daemon, "run_node", run_node)
    monkeypatch.setattr(machine, "supervise", supervise)
    return arguments


def config(directory, processes):
    return str(write_config(directory, ["n1"], processes=processes, cluster_name="c", secret="a long one"))


def test_the_supervisor_passes_the_options_on(tmp_path, started):
    options = ["--join=127.0.0.1:1", "--ignore-cluster=abc", "--wait-for-disk-check"]
    assert run(["node", config(tmp_path, 2), "--id", "n1", *options]) == 0
    assert started == {"supervised": ["n1", "n1-2"], "options": options}


@pytest.mark.parametrize("selection", [["n1", "--single"], ["n1-4"]])
def test_a_single_node_gets_its_share(tmp_path, started, selection):
    file = config(tmp_path, 4)
    assert run(["node", file, "--id", *selection]) == 0
    assert (started["node"], started["join"]) == (selection[0], ())
    whole = load_settings(tmp_path / "cluster.yaml").storage.block_cache_bytes
    assert started["settings"].storage.block_cache_bytes == whole // 4


def test_a_store_that_no_longer_runs_is_reported(tmp_path, started):
    file = config(tmp_path, 0)
    (tmp_path / "n1-2").mkdir()
    identity = {"cluster_id": load_settings(tmp_path / "cluster.yaml").cluster_id, "node_id": "n1-2"}
    (tmp_path / "n1-2" / "FORMAT").write_text(json.dumps(identity))
    assert run(["node", file, "--id", "n1"]) == 0
    assert [warning for warning in started["warnings"] if "n1-2" in warning]


def test_auto_warns_of_nodes_that_run_beyond_the_limits(tmp_path, monkeypatch):
    file = Path(config(tmp_path, 16))
    file.write_text(file.read_text().replace("processes: 16", "processes: auto"))
    (tmp_path / "n1-2").mkdir()
    identity = {"cluster_id": load_settings(file).cluster_id, "node_id": "n1-2"}
    (tmp_path / "n1-2" / "FORMAT").write_text(json.dumps(identity))
    warned = []
    monkeypatch.setattr(machines, "usable_cores", lambda: 1)
    monkeypatch.setattr(machine, "supervise", lambda *arguments: warned.extend(arguments[-1]) or 0)
    assert run(["node", str(file), "--id", "n1"]) == 0
    assert [warning for warning in warned if "processes: 1" in warning]


def test_no_directory_is_created_beside_a_mount_point(tmp_path, started, monkeypatch):
    command = ["node", config(tmp_path, 2), "--id", "n1"]
    monkeypatch.setattr(os.path, "ismount", lambda path: path == str(tmp_path / "n1"))
    assert (run(command), started) == (EXIT_STORAGE, {})
    (tmp_path / "n1-2").mkdir()
    assert run(command) == 0


async def test_a_machine_is_ready_when_its_http_ports_are_open(tmp_path, monkeypatch):
    settings = load_settings(Path(config(tmp_path, 2)))
    closed, ready = {node.http_port for node in settings.nodes}, Mock()
    children = [
        Mock(id=node.id, is_up=True, has_left=False, starts=1, exit_status=None) for node in settings.nodes
    ]
    for child in children:
        child.node.pid = 7
    monkeypatch.setattr(machine, "listener", lambda port, host: None if port in closed else 7)
    monkeypatch.setattr(machine, "notify_ready", ready)
    announcing = asyncio.create_task(machine._announce(settings, settings.nodes, children, Mock()))
    await asyncio.sleep(0)
    assert not ready.called
    closed.clear()
    await announcing
    assert ready.called
