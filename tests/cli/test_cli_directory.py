"""What differs for the commands with `--node rocksdb:///path`. The rest runs with a database's tests."""

import asyncio
import json
import shlex
import sqlite3
import subprocess
import sys
from contextlib import closing
from signal import SIGKILL

import aiohttp
import pytest

from allsource.cli.app import run
from allsource.storage.concurrency.loop_thread import LoopThread
from allsource.storage.files.directory import claim_existing
from tests.support.nodes import Nodes, settings_in
from tests.support.serving import serving
from tests.support.stores import new_directory
from tests.waiting import DEADLINE_S

OVERDUE = json.dumps(
    {"name": "reminder", "due": "2020-01-01T00:00:00Z", "event": {"type": "Due", "data": 1}}
)
PROGRAM = """
import asyncio, os, signal, sqlite3, sys
from dataclasses import dataclass
from datetime import timedelta

from allsource import Client, SqliteTable, Timer
from allsource.typed import Aggregate, Decision, EventTypes, Typed

address, secret, orders, dies = sys.argv[1:]
types = EventTypes()

@types.register("Placed")
@dataclass
class Placed:
    pass

@types.register("Reminded")
@dataclass
class Reminded:
    pass

@dataclass
class Order:
    pass

def reach(place):
    if place == dies:
        os.kill(os.getpid(), signal.SIGKILL)

def place(number):
    delay = timedelta(days=1) if number == 0 else timedelta(milliseconds=1)
    return Decision(Placed(), timers=[Timer("reminder", delay, Reminded())])

async def main():
    db = sqlite3.connect("shop.db")
    db.execute("CREATE TABLE IF NOT EXISTS seen (stream, type)")
    async with Client(address.split(","), secret=secret, timeout_s=60) as client:
        @client.read_model("seen", table=SqliteTable(db), prefix="order-")
        async def count(event, connection):
            connection.execute("INSERT INTO seen VALUES (?, ?)", (event.stream, event.type))
            reach(f"{event.type} {event.stream}")

        running = asyncio.create_task(count.run())
        aggregate = Aggregate(Typed(client, types), Order, lambda order, _: order)
        for number in range(int(orders)):
            await aggregate.update(f"order-{number}", lambda _: place(number), key=f"place-{number}")
            reach(f"command {number}")
        while not running.done() and (
            len([_ async for _ in client.scan_timers()]) > 1 or (await client.group("seen").state()).lag
        ):
            await asyncio.sleep(0.02)
        count.stop()
        await running

asyncio.run(main())
"""


@pytest.fixture
def cli(capsys):
    def call(line, status=0):
        exited, printed = run(shlex.split(line)), "".join(capsys.readouterr())
        assert exited == status, f"{line}: {printed}"
        return printed

    return call


@pytest.fixture
def url(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ALLSOURCE_NODE", url := new_directory(tmp_path / "store"))
    return url


def test_only_a_command_that_stores_events_creates_the_store(cli, tmp_path):
    node = f"--node rocksdb://{tmp_path}/mistyped"
    for line in ("status", "read a", "scavenge", "delete a --yes", f"backup {tmp_path}/copy", "serve"):
        assert "has no event store" in cli(f"{line} {node}", 1)
    assert "has no event store" in cli(f"move rocksdb://{tmp_path}/mistyped --abandon", 1)
    assert list(tmp_path.iterdir()) == []
    cli(f"append a 1 --type Placed {node}")
    assert "Placed" in cli(f"read a {node}")


def test_a_store_in_memory_is_refused(cli, monkeypatch):
    assert "only `allsource serve`" in cli("append a 1 --type T --node memory://", 2)
    monkeypatch.setenv("ALLSOURCE_NODE", "memory://")
    assert "only `allsource serve`" in cli("streams", 2)


def test_a_held_directory_names_its_holder(cli, url, tmp_path):
    held = claim_existing(tmp_path / "store")
    try:
        for line in ("streams", "scavenge", "backup copy", "serve --port 0"):
            assert "is in use by this process" in cli(line, 1)
    finally:
        held.release()


def test_an_export_and_a_backup_bring_the_store_back(cli, url, tmp_path):
    cli(f"append a 1 --type Placed --timer '{OVERDUE}'")
    cli("export events.ndjson")
    cli("backup backups/monday --verify")
    cli("append a 2 --type Later")
    assert "exists already" in cli("backup backups/monday", 1)
    assert "is a data directory or a checkpoint" in cli("backup list backups/monday", 2)
    assert "exists already" in cli("restore backups/monday --data-dir store", 1)

    imported, restored = (f"--node rocksdb://{tmp_path}/{name}" for name in ("imported", "restored"))
    cli(f"import events.ndjson --new-times {imported}")
    assert "retention resume" in cli("restore backups/monday --data-dir restored")
    assert "suspended since a restore" in cli(f"status {restored}")
    for node in (imported, restored):
        cli(f"append a 2 --type Again --expected-version 1 {node}")
        assert "reminder" in cli(f"timers {node}")
    assert "checkpoint" in cli(f"status --check --node rocksdb://{tmp_path}/backups/monday", 1)


def test_a_receipt_checks_the_backups_of_a_directory(cli, url, tmp_path):
    other = f"--node rocksdb://{tmp_path}/other"
    cli("""append a '"plughplugh"' --type Placed""")
    cli(f"append a 1 --type Placed {other}")
    cli(f"backup foreign {other}")
    cli("backup before")
    cli("erase a --yes")
    cli("backup unscavenged")
    cli("erase a --yes --wait")
    cli("backup after")
    cli("receipt --backup after")
    assert not any(b"plughplugh" in file.read_bytes() for file in (tmp_path / "after/db").iterdir())
    for name, problem in {"before": "before", "unscavenged": "before", "foreign": "another store"}.items():
        assert problem in cli(f"receipt --backup ./{name}", 1).replace(f"/{name}", "")


@pytest.mark.parametrize("is_in_memory", [False, True])
async def test_a_server_gives_the_store_the_api_and_fires_its_timers(url, is_in_memory):
    served = serving("memory://" if is_in_memory else url)
    async with served as server, aiohttp.ClientSession(server.base) as http, asyncio.timeout(DEADLINE_S):

        async def ask(method, path, body=None):
            async with http.request(method, path, json=body) as response:
                assert response.ok, await response.text()
                return await response.json()

        body = {"events": [{"type": "Placed", "data": 1}], "timers": [json.loads(OVERDUE)]}
        await ask("POST", "/v1/streams/a/events", body)
        while len((await ask("GET", "/v1/streams/a/events"))["events"]) < 2:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        view = await ask("GET", "/v1/cluster")
        assert (view["refuses_writes"], view["stored_bytes"] > 0) == ("", not is_in_memory)
        await ask("GET", "/health/ready")
        async with http.get("/ui/") as console:
            assert (console.status, console.content_type) == (200, "text/html")


async def test_a_read_only_server_refuses_appends(url):
    async with serving(url, read_only=True) as server, aiohttp.ClientSession(server.base) as http:
        async with http.post(
            "/v1/streams/a/events", json={"events": [{"type": "T", "data": 1}]}
        ) as refused:
            assert (await refused.json())["error"] == "read_only"
        assert not server.service._dispatcher.engine.maintains, "it would fire timers"


@pytest.fixture
def nodes(tmp_path):
    nodes, thread = Nodes(settings_in(tmp_path, 3, partitions=3)), LoopThread()
    thread.start()
    try:
        yield thread.wait(nodes.__aenter__())
    finally:
        thread.stop(nodes.stop)


def test_a_killed_program_counts_each_event_once_and_continues_on_three_nodes(cli, url, request, tmp_path):
    def program(address, orders, dies="", secret=""):
        command = sys.executable, "-c", PROGRAM, address, secret, str(orders), dies
        return subprocess.run(command, timeout=DEADLINE_S, check=False).returncode

    for orders, dies in ((3, "command 2"), (5, "Placed order-4"), (6, "Reminded order-5")):
        assert program(url, orders, dies) == -SIGKILL
    assert program(url, 6) == 0

    settings = request.getfixturevalue("nodes").settings
    address = ",".join(f"{node.host}:{node.port}" for node in settings.nodes)
    (tmp_path / "secret").write_text(settings.client_secret)
    cluster = f"--node {address} --secret-file secret --timeout 60"
    cli(f"move {url} {cluster}")
    assert program(address, 8, secret=settings.client_secret) == 0

    assert "order-0" in cli(f"timers {cluster}")
    with closing(sqlite3.connect("shop.db")) as db:
        seen = sorted(db.execute("SELECT * FROM seen"))
    every_event = sorted((f"order-{n}", kind) for n in range(8) for kind in ("Placed", "Reminded"))
    assert seen == [event for event in every_event if event != ("order-0", "Reminded")]
    for line in ("append order-9 1 --type Placed", "read order-1", "status --check"):
        assert address.split(",")[0] in cli(line, 1)
