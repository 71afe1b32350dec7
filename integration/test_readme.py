"""Runs the README, the tutorial and the examples of a node's backends as they are written."""

import asyncio
import json
import shlex
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml

from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.control.scratch import copy_config
from allsource.cli.targets import DEFAULT_CONFIG
from integration.harness import PATIENCE_S, Clusters, append_body, ask, needs_curl, shell, wait_for
from tests.examples import README, commands, fenced, page, replaced
from tests.storage.postgres_server import PostgresServer
from tests.support.command_line import ALLSOURCE, launched

TEXT = README.read_text()
ROOT = README.parent
BACKENDS = fenced(page("reference/postgresql-nodes"), "yaml")


def block(language: str, holding: str, text: str = TEXT) -> str:
    """The only block of a page that contains these words."""
    (found,) = (one for one in fenced(text, language) if holding in one)
    return found


def on_ports_of(cluster: ClusterProcess, text: str) -> str:
    """A page with the cluster's free ports in place of the example's."""
    for number, node in enumerate(cluster.settings.nodes, 1):
        text = text.replace(f"localhost:810{number}", f"127.0.0.1:{node.http_port}")
        text = replaced(text, {f"127.0.0.1:710{number}": f"127.0.0.1:{node.port}"})
    return text


async def responses(curls: str, directory: Path, **environment: str) -> list[Any]:
    return [json.loads(await shell(line, directory, **environment)) for line in commands(curls)]


@needs_curl
@pytest.mark.fresh
async def test_the_quick_start(clusters: Clusters, tmp_path: Path) -> None:
    assert shlex.split(block("sh", "scripts/launch"), comments=True) == [
        "scripts/launch",
        str(DEFAULT_CONFIG),
    ]
    config = copy_config(ROOT / DEFAULT_CONFIG, tmp_path)  # the same on free ports, elsewhere
    text = on_ports_of(await clusters.adopt(config), TEXT)
    async with launched(config) as launch:
        await launch.until(lambda: bool(launch.told("ready")), "the cluster to be ready")
        placed, read = await responses(block("sh", "curl -s", text), tmp_path)
        assert (placed["stream"], placed["first_version"]) == ("order-1", 1)
        assert [event["data"] for event in read["events"]] == [{"total": 42}]
        (tmp_path / "shop.py").write_text(block("python", "Client(", text))
        said = await shell(f"{sys.executable} shop.py", tmp_path)
        assert [said] == fenced(TEXT, "text")


async def test_the_program_runs_on_a_directory(tmp_path: Path) -> None:
    assert '| `"rocksdb:///var/lib/shop"` |' in TEXT
    program = replaced(block("python", "Client("), {"(NODES,": f'("rocksdb://{tmp_path}/shop",'})
    (tmp_path / "shop.py").write_text(program)
    assert [await shell(f"{sys.executable} shop.py", tmp_path)] == fenced(TEXT, "text")


async def projected(command: str, directory: Path, count: int) -> list[str]:
    """The lines of the tutorial's projection, which gets Ctrl-C once it has printed `count` of them."""
    program, *arguments = command.split()
    assert program == "python"
    process = await asyncio.create_subprocess_exec(
        sys.executable, *arguments, cwd=directory, stdout=subprocess.PIPE
    )
    assert process.stdout is not None
    try:
        async with asyncio.timeout(PATIENCE_S):
            printed = b"".join([await process.stdout.readline() for _ in range(count)])
            process.send_signal(signal.SIGINT)
            printed += await process.stdout.read()
            assert await process.wait() == 0
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    return printed.decode().splitlines()


@needs_curl
async def test_the_tutorial(clusters: Clusters, tmp_path: Path) -> None:
    await shell("allsource init", tmp_path)  # what launch does first; test_init.py runs launch itself
    cluster = await clusters.adopt(tmp_path / "allsource.yaml")
    text = page("tutorial")
    launch, status, variables, curls, again, bank, balances, after_the_kill = fenced(text, "sh")
    here = {node.id.upper(): f"{node.host}:{node.http_port}" for node in cluster.settings.nodes}
    addresses, credential = variables.splitlines()
    assert {one.partition("=")[0] for one in addresses.split()} <= here.keys()
    here["AUTH"] = (await shell(f'{credential}; echo "$AUTH"', tmp_path)).strip()
    raced, shown = fenced(text, "text")
    for program in fenced(text, "python"):
        (tmp_path / program.partition("\n")[0].removeprefix("# ")).write_text(program)
    assert launch == "allsource launch\n"
    await cluster.start_all()
    assert here["N1"] in await shell(status, tmp_path)

    opened, read, conflict = await responses(curls + again, tmp_path, **here)
    assert (opened["stream"], opened["first_version"]) == ("cart-1", 1)
    assert [event["data"] for event in read["events"]] == [{"user": "ada"}]
    assert (conflict["error"], conflict["actual"]) == ("wrong_expected_version", 1)
    assert await shell(bank, tmp_path) == raced
    assert sorted(await projected(balances, tmp_path, 3)) == sorted(shown.splitlines())

    cluster.kill("n2")
    *requests, view = commands(after_the_kill)
    _, events = [await shell(line, tmp_path, **here) for line in requests]
    assert len(events.splitlines()) == 2

    async def shows_the_survivors() -> bool:  # on a busy machine, one can be suspect for a moment
        nodes = json.loads(await shell(view, tmp_path, **here))["nodes"]
        return [node["id"] for node in nodes if node["state"] == "up"] == ["n1", "n3"]

    await wait_for(cluster, shows_the_survivors, "only n1 and n3 to be up")
    assert await projected(balances, tmp_path, 1) == ["account-bob 55"]


@pytest.mark.fresh
@pytest.mark.smoke
async def test_the_drill_of_the_quick_start(tmp_path: Path) -> None:
    drill, tests = commands(block("sh", "drill"))
    assert shlex.split(tests, comments=True) == ["scripts/test"]
    line = replaced(
        drill,
        {".venv/bin/allsource": shlex.join(ALLSOURCE), "--rounds 5": "--rounds 1"},
    )
    (tmp_path / "config").symlink_to(ROOT / "config")
    said = await shell(line, tmp_path)
    assert said.splitlines()[-1].startswith("PASSED: 1 round of kill-node on 3 nodes with rocksdb")


@pytest.mark.parametrize("storage", BACKENDS)
async def test_the_nodes_of_a_cluster_keep_their_shares_in_each_backend(
    clusters: Clusters, storage: str, request: pytest.FixtureRequest
) -> None:
    if "postgres" in storage:
        server: PostgresServer = request.getfixturevalue("server")
        storage = replaced(storage, {"postgresql://user:password@localhost/shop": server.dsn})
    cluster = await clusters.start(3, **yaml.safe_load(storage))
    await _serves(cluster)
    backend = yaml.safe_load(storage)["storage"]["backend"]
    assert (await ask(cluster, "n1", "/v1/cluster"))[1]["storage"] == backend


async def _serves(cluster: ClusterProcess) -> None:
    for node_id in cluster.ids:
        path = f"/v1/streams/on-{node_id}/events"
        assert (await ask(cluster, node_id, path, append_body("kept")))[0] == 201
        for other in cluster.ids:
            status, page = await ask(cluster, other, path)
            assert (status, [event["data"]["text"] for event in page["events"]]) == (200, ["kept"])


def test_there_is_an_example_for_each_backend() -> None:
    backends = [yaml.safe_load(one)["storage"]["backend"] for one in BACKENDS]
    assert sorted(backends) == ["memory", "postgres", "rocksdb"]


def test_each_block_is_run_by_a_test() -> None:
    """A new block of the README needs a test, and its first line here."""
    blocks = [one for kind in ("sh", "python", "sql", "yaml") for one in fenced(TEXT, kind)]
    assert [line.split("  ")[0].splitlines()[0] for one in blocks for line in commands(one)[:1]] == [
        "scripts/launch config/three-nodes.yaml",
        "curl -s localhost:8101/v1/streams/order-1/events -H content-type:application/json \\",
        ".venv/bin/allsource drill kill-node --rounds 5",
        "pip install /path/to/checkout",  # this block and the next: test_init.py
        """allsource append order-1 '{"total": 42}' --type OrderPlaced""",
        "from allsource import BlockingClient, NewEvent",
    ]
