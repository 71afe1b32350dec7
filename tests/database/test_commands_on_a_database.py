"""The commands with `--node postgresql://...`, and those that act alike on a directory."""

import asyncio
import json
import shlex
import sys
from datetime import UTC, datetime
from functools import partial

import click
import pytest

from allsource import Client, NewEvent, Park, Timer
from allsource.cli.app import cli as root
from allsource.cli.app import run
from allsource.cli.database import store_at
from allsource.cli.database_rules import DIRECTORY_NEEDS_NODES, NEED_NODES
from allsource.client.client import without_maintenance
from allsource.storage.model.deletion.stored_errors import REMOVED
from allsource.storage.postgres.moving import Move, replace_move
from allsource.storage.postgres.target import parse_target
from tests.support.postgres import sql
from tests.support.stores import new_directory
from tests.waiting import DEADLINE_S

PASSWORD = "hunter2"
UNUSED = f"postgresql://ada:{PASSWORD}@/shop?host=/nonexistent"

SESSION = [
    ("append order-2 7 --type Placed --label ada", "order-2"),
    ("read order-1", "Placed"),
    ("find --label ada", "order-2"),
    ("why order-1 1", "Placed"),
    ("streams", "order-2"),
    ("tail", "order-2"),
    ("groups list", "billing"),
    ("groups show billing", "billing"),
    ("groups parked billing", "no Ada"),
    ("retention set order- --max-count 1 --dry-run", "deletes 1 event of 1 stream now"),
    ("retention set order- --max-count 1 --yes", "hold back 2 more expired events"),
    ("retention list", "'order-'"),
    ("retention resume", "not suspended"),
    ("status --check", "'billing' holds back 2 expired events under 'order-'. Parked"),
    ("status --json", '"groups_behind": {"billing": 1}'),
    ("status --json", '"stuck_work": [{"kind": "parked"'),
    ("status", "STUCK: group 'billing'"),
    ("erase order-1 --version 2 --yes", "erased 1 event"),
    ("groups parked billing", REMOVED),
    ("scavenge --dry-run", "1 deletion since"),
    ("scavenge", "retention deleted 1 event"),
    ("scavenge --wait --json", '"pending_deletions": 0'),
    ("receipt", "all listed copies are clear"),
    ("retention remove order-", "was removed"),
    ("groups pause billing", "paused"),
    ("groups resume billing", "billing"),
    ("groups discard billing order-1 --yes", "discarded"),
    ("groups discarded billing", "order-1"),
    ("groups stream order-1", "billing"),
    ("groups replay billing", "2 parked events"),
    ("groups reset billing --to start --yes", "billing"),
    ("groups delete billing --yes", "deleted"),
    ("erase --label ada --yes", "erased 1 event"),
    ("truncate order-1 --before 4 --yes", "deleted 2 events"),
    ("delete order-2 --yes", "deleted 1 event"),
    ("status", "TIMERS are overdue"),
    ("status --json", '"kind": "timers"'),
    ("timers", "reminder"),
]
"""Command lines in order, each with a part of its output."""
APPLICATION = """
import sqlite3
from contextlib import closing
from allsource import BlockingClient, SqliteTable

def seen():
    with closing(sqlite3.connect("seen.db", check_same_thread=False)) as db:
        table = SqliteTable(db)

        @BlockingClient(URL, timeout_s=60).consumer("seen", table=table)
        def handle(event, context):
            with db:
                table.advance(context)
            print("handled", event.type)

        yield handle

def clear(connection):
    print("cleared")
"""
TESTED_APART = {"serve", "relay", "outbox", "worker", "rebuild", "export", "import", "move"}

on_both = pytest.mark.parametrize(
    "url", [pytest.param("database", marks=pytest.mark.postgres), "directory"], indirect=True
)


@pytest.fixture
def cli(capsys):
    def call(line, status=0):
        exited, printed = run(shlex.split(line)), "".join(capsys.readouterr())
        assert exited == status, f"{line}: {printed}"
        assert PASSWORD not in printed
        return printed

    return call


@pytest.fixture
def url(request, few_partitions, tmp_path):
    if getattr(request, "param", "database") == "directory":
        return new_directory(tmp_path / "store")
    return request.getfixturevalue("own_url").replace("postgres@", f"postgres:{PASSWORD}@")


@pytest.fixture
def on_database(cli, url):
    return lambda line, status=0, more="": cli(f"{line} --node '{url}{more}' --timeout 60", status)


@pytest.mark.parametrize("name", root.list_commands(click.Context(root)))
@pytest.mark.completeness
def test_every_command_works_on_a_database_or_names_the_alternative(cli, name):
    works = name in TESTED_APART or any(line.split()[0] == name for line, _ in SESSION)
    assert works != (name in NEED_NODES), "add the command to SESSION or to NEED_NODES"
    for option in () if works else ("--node ", "--node="):
        assert NEED_NODES[name] in cli(f"{name} {option}{UNUSED}", 2)
    assert (works or name == "backup") != (name in DIRECTORY_NEEDS_NODES)
    if name in DIRECTORY_NEEDS_NODES:
        assert DIRECTORY_NEEDS_NODES[name] in cli(f"{name} --node rocksdb:///nonexistent", 2)


@pytest.mark.parametrize(
    "line",
    [
        f"status {UNUSED}",
        f"status --config {UNUSED}",
        f"status 'host=/nonexistent password={PASSWORD}'",
        f"status --node {UNUSED} --node {UNUSED}",
        f"status --node {UNUSED} --secret-file {shlex.quote(__file__)}",
        f"verify {UNUSED}",
        UNUSED,
    ],
    ids=["argument", "config", "keywords", "twice", "secret", "file", "command"],
)
def test_a_misplaced_address_is_refused_without_its_password(cli, line):
    cli(line, 2)


def test_the_variable_stands_for_the_option(cli, on_database, url, monkeypatch):
    monkeypatch.setenv("ALLSOURCE_NODE", url)
    assert "has no event store" in cli("read order-1", 1)
    cli("append order-1 7 --type Placed --timeout 60")
    monkeypatch.setenv("ALLSOURCE_NODE", UNUSED)
    assert "Placed" in on_database("read order-1")


async def fill(url):
    """Let a group park the versions 2 to 4 of a stream, and set a timer that is long due."""

    async def bill(event, context):
        if event.version == 2:
            raise Park("no Ada")

    async with without_maintenance(Client(url, timeout_s=60)) as client, asyncio.timeout(DEADLINE_S):
        await client.append("order-1", [NewEvent.json("Placed", n) for n in range(4)])
        timer = Timer("reminder", datetime(2020, 1, 1, tzinfo=UTC), NewEvent.json("Reminded"))
        await client.append("cart-1", NewEvent.json("Opened"), timers=[timer])
        consumer = client.consumer("billing", prefix="order-")(bill)
        running = asyncio.create_task(consumer.run())
        while (await client.group("billing").state()).parked < 3 and not running.done():  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        consumer.stop()
        await running


@on_both
def test_the_commands_work_on_a_database_and_fire_no_timer(on_database, url):
    asyncio.run(fill(url))
    if url.startswith("postgres"):
        sql(url, "UPDATE timers SET queued_us = queued_us - 60000000")
    for line, expected in SESSION:
        printed = on_database(line)
        assert expected in printed, line
    assert "Reminded" not in on_database("read cart-1")


@pytest.mark.postgres
def test_the_commands_show_and_end_the_suspension_after_a_restore(on_database, url, postgres_server):
    for number in range(3):
        on_database(f"append a {number} --type T")
    on_database("retention set a --max-count 1 --yes")
    postgres_server.psql(postgres_server.dump(parse_target(url).schema))
    for line, expected in [
        ("status", "suspended since a restore"),
        ("status --json", '"kind": "retention"'),
        ("retention set a --max-count 2 --yes", "1 event of 1 stream once retention is resumed"),
        ("scavenge", "retention deleted 0 events"),
        ("retention resume --yes", "1 event of 1 stream now"),
        ("scavenge", "retention deleted 1 event"),
    ]:
        assert expected in on_database(line), line


@pytest.mark.postgres
def test_export_and_deletion_work_while_retention_is_suspended(on_database, url, postgres_server, tmp_path):
    for number in range(3):
        on_database(f"append a {number} --type Restored")
    on_database("retention set a --max-count 1 --yes")
    postgres_server.psql(postgres_server.dump(parse_target(url).schema))
    for file in (tmp_path / "before.ndjson", tmp_path / "after.ndjson"):
        on_database(f"export {file}")
        assert file.read_text().count('"Restored"') == 3
        assert "suspended since a restore" in on_database("status")
    assert "deleted 3 events" in on_database("delete a --yes")
    assert "suspended since a restore" in on_database("status")


@pytest.mark.postgres
def test_only_a_command_that_stores_events_creates_the_store(on_database, url):
    for line in ("status", "streams", "groups list", "scavenge", "retention list", "delete a --yes"):
        assert "has no event store" in on_database(line, 1)
    assert sql(url, f"SELECT to_regnamespace('{parse_target(url).schema}')") is None
    assert "does not exist" in on_database("status", 1, "&dbname=mistyped")
    on_database("append a 1 --type T")
    assert json.loads(on_database("status --json"))["groups_behind"] == {}


@pytest.mark.postgres
def test_the_check_fails_if_the_database_accepts_no_writes(on_database, url):
    async def begin_move():
        async with store_at(url) as store:
            await store._pool.transaction(partial(replace_move, old=None, new=Move("1", "f", "shop", None)))

    on_database("append a 1 --type T")
    assert "read-only" in on_database("status --check", 1, "&default_transaction_read_only=on")
    asyncio.run(begin_move())
    assert "is taking it to shop" in on_database("status")
    assert "accepts no writes" in on_database("status --check", 1)


@on_both
def test_a_rebuild_fires_no_timer(cli, on_database, url, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    (tmp_path / "on_a_database.py").write_text(f"URL = {url!r}{APPLICATION}")
    timer = json.dumps(
        {"name": "reminder", "due": "2020-01-01T00:00:00Z", "event": {"type": "Due", "data": 1}}
    )
    on_database(f"append a 1 --type Placed --timer '{timer}'")
    try:
        assert "handled Placed" in cli("rebuild on_a_database:seen --clear on_a_database:clear --yes")
    finally:
        sys.modules.pop("on_a_database", None)
    assert "reminder" in on_database("timers")
