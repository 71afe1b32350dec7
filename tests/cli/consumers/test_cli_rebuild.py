"""`allsource rebuild` and `allsource groups wait`."""

import asyncio
import json
import sqlite3
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from allsource.cli.app import run
from allsource.cli.consumers import group_waits, rebuild
from allsource.client import Backoff, NewEvent, SqliteTable
from allsource.client.consuming import consumer, retry_reports
from allsource.cluster.consumer_groups import coordinator
from allsource.testing.node import MemoryNode
from tests.waiting import until

APPLICATION = """
import os, sqlite3
from allsource import Backoff, BlockingClient, Client, Park, SqliteTable

def connect(kind):
    return kind(os.environ["NODE"], secret=os.environ["ALLSOURCE_SECRET"], timeout_s=60)

def opened():
    db = sqlite3.connect("seen.db", check_same_thread=False)
    db.execute("CREATE TABLE IF NOT EXISTS seen (amount)")
    return db, SqliteTable(db)

def record(db, table, event, context):
    if (amount := event.json()["amount"]) <= 0:
        raise ValueError("negative") if amount else Park("zero")
    with db:
        table.advance(context)
        db.execute("INSERT INTO seen VALUES (?)", [amount])

def options():
    return {"retry": Backoff(1), "on_deleted": os.environ.get("ON_DELETED", "skip") or None}

def blocking():
    db, table = opened()
    types = os.environ.get("TYPES", "").split() or None
    seen = connect(BlockingClient).consumer("seen", types=types, table=table, **options())
    try:
        yield seen(lambda event, context: record(db, table, event, context))
    finally:
        db.close()

async def several():
    db, table = opened()
    async def handle(event, context):
        record(db, table, event, context)
    try:
        async with connect(Client) as client:
            seen = client.consumer("seen", table=table, **options())
            yield [client.consumer("mail")(handle), seen(handle)]
    finally:
        db.close()

def read_model():
    db, table = opened()
    seen = connect(BlockingClient).read_model("seen", table=table, **options())
    try:
        yield seen(lambda event, connection: 1 / event.json()["amount"])
    finally:
        db.close()

def clear(connection):
    connection.execute("DELETE FROM seen")

def declared():
    db, table = opened()
    seen = connect(BlockingClient).read_model("seen", table=table, clear=clear)
    try:
        yield seen(lambda event, connection: connection.execute("INSERT INTO seen VALUES (1)"))
    finally:
        db.close()

def broken(connection):
    clear(connection)
    raise KeyError("no such tenant")
"""
TARGETS = ["shop:blocking", "shop:several --group seen"]


@pytest.fixture
def node(monkeypatch, tmp_path):
    monkeypatch.setattr(consumer, "BEAT_S", 0.05)
    monkeypatch.setattr(coordinator, "SETTLING_US", 50_000)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.chdir(tmp_path)
    Path("shop.py").write_text(APPLICATION)
    with MemoryNode(partitions=2) as node:
        monkeypatch.setenv("NODE", node.address)
        monkeypatch.setenv("ALLSOURCE_SECRET", node.secret)
        pay(node, 1, 2, 3)
        yield node
    sys.modules.pop("shop", None)


@pytest.fixture
def allsource(node, capsys):
    def allsource(line, status=0):
        words = line.removeprefix("allsource ").split()
        found = run([*words, "--node", node.address] if words[0] == "groups" else words)
        said = capsys.readouterr()
        assert found == status, said
        return said.out + said.err

    return allsource


def pay(node, *amounts):
    with node.blocking_client(timeout_s=60) as client:
        for amount in amounts:
            client.append(f"order-{amount}", NewEvent.json("OrderPaid", {"amount": amount}))


def query(sql, file="seen.db"):
    with closing(sqlite3.connect(file)) as db, db:
        return sorted(db.execute(sql))


def test_a_rebuild_names_its_store_and_refuses_another_one(allsource, node, monkeypatch):
    by_name = node.address.replace("127.0.0.1", "localhost")
    for address, status in ((node.address, 0), (by_name, 0), ("staging.invalid:1", 2)):
        monkeypatch.setenv("ALLSOURCE_NODE", address)
        printed = allsource(f"rebuild {TARGETS[0]} --clear shop:clear --yes", status)
        assert node.address in printed
        assert ("$ALLSOURCE_NODE" in printed) == bool(status)


@pytest.mark.parametrize("target", TARGETS)
def test_a_rebuild_replaces_the_rows(allsource, target):
    command = f"rebuild {target} --clear shop:clear"
    allsource(f"{command} --yes")
    query("UPDATE seen SET amount = 9")
    allsource(f"{command} --dry-run")
    assert "no such tenant" in allsource(f"rebuild {target} --clear shop:broken --yes", 1)
    assert query("SELECT * FROM seen") == [(9,)] * 3
    allsource(f"{command} --yes")
    assert query("SELECT * FROM seen") == [(1,), (2,), (3,)]
    allsource("groups wait seen")


@pytest.mark.parametrize("target", TARGETS)
def test_the_commands_name_a_skipped_event_until_a_rebuild(node, allsource, target):
    command = f"rebuild {target} --clear shop:clear"
    allsource(f"{command} --yes")
    assert "skip" not in allsource(f"{command} --dry-run") + allsource("groups show seen")
    with node.blocking_client(timeout_s=60) as client:
        bad = client.append("order-9", NewEvent.json("OrderPaid", {"amount": 9}))
    allsource(f"groups skip seen {bad.partition} {bad.last_position}")
    for line in (f"{command} --dry-run", "groups show seen"):
        assert "last skipped: version 1 of stream order-9" in allsource(line)
    assert [each["stream"] for each in json.loads(allsource("groups show seen --json"))["skips"]] == [
        "order-9"
    ]
    assert allsource("groups stream order-9").splitlines()[-1].split()[:2] == ["seen", "skipped"]
    assert json.loads(allsource("groups stream order-9 --json"))[0]["skipped_versions"] == [1, 1]
    assert "skipped" not in allsource("groups stream order-1")
    allsource(f"{command} --yes")
    assert "skip" not in allsource("groups stream order-9") + allsource("groups show seen")


@pytest.mark.parametrize("target", TARGETS)
def test_a_parked_event_and_a_failed_handler_fail_the_commands(node, allsource, target):
    command = f"rebuild {target} --clear shop:clear --yes"
    pay(node, 0)
    assert "event_not_handled" in allsource(command, 1)
    assert "event_not_handled" in allsource("groups wait seen", 1)
    pay(node, -1)
    assert "handler_failed" in allsource(command, 1)


@pytest.mark.parametrize("types", ["OrderPaid", "Rare OrderPaid"])
def test_a_rebuild_waits_for_the_events_of_a_new_filter(allsource, monkeypatch, types):
    for each in ("Rare", types):
        monkeypatch.setenv("TYPES", each)
        allsource("rebuild shop:blocking --clear shop:clear --yes")
    assert query("SELECT * FROM seen") == [(1,), (2,), (3,)]


def test_the_command_fails_at_an_event_at_which_workers_would_wait(node, allsource):
    pay(node, 0)
    assert "ZeroDivisionError" in allsource("rebuild shop:read_model --clear shop:clear --yes", 1)


def test_the_command_fails_if_a_running_worker_waits(node, allsource, monkeypatch):
    monkeypatch.setattr(rebuild, "_STUCK_POLL_S", 0.05)
    monkeypatch.setattr(retry_reports, "QUIET_S", 0.02)
    has_stopped = threading.Event()
    pay(node, 0)
    with (
        closing(sqlite3.connect("seen.db", timeout=60, check_same_thread=False)) as db,
        node.blocking_client(timeout_s=60) as client,
        ThreadPoolExecutor(1) as threads,
    ):
        declare = client.read_model("seen", table=SqliteTable(db), retry=Backoff(1))
        worker = declare(lambda event, connection: 1 / event.json()["amount"])
        running, stop = threads.submit(worker.run), worker.stop
        try:
            # The command's own member gets no partition.
            monkeypatch.setattr(type(worker), "run", lambda _: has_stopped.wait(60))
            monkeypatch.setattr(type(worker), "stop", lambda _: has_stopped.set())
            assert "a worker waits" in allsource("rebuild shop:read_model --clear shop:clear --yes", 1)
        finally:
            stop()
        running.result()


def test_deleted_events_need_a_flag(node, allsource, monkeypatch):
    monkeypatch.setenv("ON_DELETED", "")
    with node.blocking_client(timeout_s=60) as client:
        client.truncate("order-2", before=2)
    for flag in ("--dry-run", "--yes"):
        assert "--skip-deleted" in allsource(f"rebuild shop:blocking --clear shop:clear {flag}", 1)
    allsource("rebuild shop:blocking --clear shop:clear --yes --skip-deleted")
    assert query("SELECT * FROM seen") == [(1,), (3,)]


@pytest.mark.parametrize("target", TARGETS)
def test_the_flag_accepts_the_gaps_for_running_workers_too(node, allsource, monkeypatch, target):
    monkeypatch.setenv("ON_DELETED", "raise")
    rebuild = f"rebuild {target} --clear shop:clear --yes"
    allsource(rebuild)

    @contextmanager
    def worker():
        with (
            contextmanager(sys.modules["shop"].blocking)() as member,
            member._client,
            ThreadPoolExecutor(1) as thread,
        ):
            running = thread.submit(member.run)
            try:
                asyncio.run(until(lambda: running.done() or len(member.partitions) == 2))
                yield
            finally:
                member.stop()
                running.result()

    with node.blocking_client(timeout_s=60) as client:
        with worker():
            client.truncate("order-3", before=2)
            allsource(f"{rebuild} --skip-deleted")
        assert sorted(query("SELECT * FROM seen")) == [(1,), (2,)]
        client.append("order-3", NewEvent.json("OrderPaid", {"amount": 4}))
        with worker():
            client.group("seen").caught_up(timeout_s=60)
    assert sorted(query("SELECT * FROM seen")) == [(1,), (2,), (4,)]


def test_one_command_lists_and_accepts_the_gaps(node, allsource, monkeypatch):
    monkeypatch.setenv("ON_DELETED", "")
    allsource("rebuild shop:blocking --clear shop:clear --yes")
    with node.blocking_client(timeout_s=60) as client:
        client.append("order-2", NewEvent.json("OrderPaid", {"amount": 4}))
        client.delete("order-2")
    for option in ("--dry-run", ""):
        assert "order-2: OrderPaid" in allsource(f"groups accept-gaps seen {option}")
    assert "no gaps" in allsource("groups accept-gaps seen")
    allsource("groups wait seen")


def test_a_declared_clear_needs_no_option_and_the_option_replaces_it(allsource):
    for _ in range(2):
        allsource("rebuild shop:declared --yes")
    said = allsource("rebuild shop:declared --clear shop:broken --yes", 1)
    assert "no such tenant" in said
    assert "replaces" in said
    assert query("SELECT * FROM seen") == [(1,)] * 3


def test_wrong_arguments_change_nothing(node, allsource):
    for arguments, hint in {
        "shop:blocking --yes": "--clear",
        "shop:blocking --clear shop:clear": "--yes",
        "shop:blocking --clear shop:missing --yes": "missing",
        "shop:blocking --clear shop:os --yes": "function",
        "shop:several --clear shop:clear --yes": "mail, seen",
        "shop:several --clear shop:clear --group mail --yes": "no table",
    }.items():
        assert hint in allsource(f"rebuild {arguments}", 2)
    assert "seen" not in allsource("groups list")


def test_a_gate_reports_progress_until_its_time_is_up(allsource, monkeypatch):
    monkeypatch.setattr(group_waits, "FIRST_REPORT_S", 0)
    said = allsource("groups wait seen --within 1s", 1)
    assert "3 events behind" in said
    assert "wait_timeout" in said
