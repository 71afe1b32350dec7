"""The app `allsource.django`. Django's state is global, so each test runs a project in another process."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from textwrap import dedent
from urllib.parse import parse_qsl, urlsplit

import pytest

from allsource.testing.node import MemoryNode
from tests.outbox.shop import Shop

PRELUDE = """\
import django
django.setup()
from django.core.management import call_command
from django.db import connection, connections, transaction
from allsource import NewEvent
from allsource.django import append, database_url, get_client
"""


def database_of(shop: Shop) -> dict[str, object]:
    if shop.url.startswith("sqlite"):
        return {"ENGINE": "django.db.backends.sqlite3", "NAME": shop.url.removeprefix("sqlite:///")}
    query = dict(parse_qsl(urlsplit(shop.url).query))
    return {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": "postgres",
        "USER": "postgres",
        "PASSWORD": "hunter 2&?",
        "HOST": query["host"],
        "OPTIONS": {"options": query["options"]},
    }


class Project:
    def __init__(self, directory: Path, node: MemoryNode, **databases: Shop) -> None:
        self.directory = directory
        self.environment = {**os.environ, "DJANGO_SETTINGS_MODULE": "settings"}
        settings = {
            "INSTALLED_APPS": ["allsource.django"],
            "USE_TZ": True,
            "DATABASES": {alias: database_of(shop) for alias, shop in databases.items()},
            "ALLSOURCE": {"ADDRESSES": [node.address], "SECRET": node.secret, "TIMEOUT_S": 60},
        }
        (directory / "settings.py").write_text("".join(f"{k} = {v!r}\n" for k, v in settings.items()))

    def run(self, code: str) -> str:
        command = [sys.executable, "-c", PRELUDE + dedent(code)]
        done = subprocess.run(
            command, cwd=self.directory, env=self.environment, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr
        assert "hunter" not in done.stdout + done.stderr
        return done.stdout


def stored(node: MemoryNode) -> list[str]:
    with node.blocking_client(timeout_s=60) as client:
        return [event.type for event in client.scan(prefix="order-", ordered=True)]


@pytest.mark.parametrize("names", [("postgres", "sqlite"), ("sqlite", "postgres")])
def test_migrate_append_and_relay(
    names: tuple[str, str], request: pytest.FixtureRequest, node: MemoryNode, tmp_path: Path
) -> None:
    new, existing = map(request.getfixturevalue, names)
    new.sql("DROP TABLE allsource_outbox")
    new.sql("DROP TABLE allsource_outbox_relay")
    existing.append("order-2", "Earlier")
    existing.sql("CREATE TABLE allsource_marks (name text, partition int, position int, generation int)")
    printed = Project(tmp_path, node, default=new, other=existing).run(
        """
        from contextlib import suppress

        for alias in ("default", "other"):
            call_command("migrate", database=alias)
        call_command("migrate", "allsource", "zero", database="other")
        call_command("migrate", database="other")
        call_command("makemigrations", "--check")

        with transaction.atomic():
            append("order-1", NewEvent.json("Placed"), "no_stream")
            with suppress(KeyError), transaction.atomic():
                append("order-1", NewEvent.json("Lost"))
                raise KeyError
            append("order-1", NewEvent.json("Paid"), 1)
        with suppress(KeyError), transaction.atomic():
            append("order-1", NewEvent.json("Lost"))
            append("order-2", NewEvent.json("Other"), using="other")
            raise KeyError
        append("order-1", NewEvent.json("Held"), 7)

        call_command("allsource_relay", "--once")
        call_command("allsource_outbox", "list")
        call_command("allsource_outbox", "retry", "--all", "--force")
        call_command("allsource_relay", "--once")
        call_command("allsource_relay", "--once", database="other")
        """
    )
    assert "wrong_expected_version" in printed
    assert stored(node) == ["Placed", "Paid", "Held", "Earlier", "Other"]
    assert new.sql("SELECT * FROM allsource_marks") == []


def test_the_client_is_shared_by_threads_and_not_with_a_child(
    sqlite: Shop, node: MemoryNode, tmp_path: Path
) -> None:
    Project(tmp_path, node, default=sqlite).run(
        """
        import os
        from concurrent.futures import ThreadPoolExecutor
        from django.conf import settings
        from django.core.exceptions import ImproperlyConfigured
        from django.test import override_settings
        from allsource import TooLarge

        with ThreadPoolExecutor(4) as threads:
            (client,) = set(threads.map(lambda _: get_client(), range(8)))
        if not (child := os.fork()):
            get_client().append("order-1", NewEvent.json("Child"))
            os._exit(0)
        assert os.waitpid(child, 0)[1] == 0
        assert get_client() is client
        client.append("order-1", NewEvent.json("Parent"))

        def fails(error, call, **setting):
            with override_settings(ALLSOURCE=setting):
                try:
                    call()
                except error:
                    return True

        assert fails(ImproperlyConfigured, get_client)
        assert fails(ImproperlyConfigured, get_client, **settings.ALLSOURCE, TIMEOUT=1)
        assert fails(ImproperlyConfigured, lambda: database_url("missing"))
        two = [NewEvent.json("Lost"), NewEvent.json("Lost")]
        assert fails(TooLarge, lambda: append("order-1", two), APPEND_EVENTS_MAX=1)
        get_client().append("order-1", NewEvent.json("Again"))
        """
    )
    assert stored(node) == ["Child", "Parent", "Again"]


def test_a_worker_keeps_a_read_model_of_the_outbox(shop: Shop, node: MemoryNode, tmp_path: Path) -> None:
    consumers = """
        import os, signal
        from django.db import connection, transaction
        from allsource.django import DjangoTable, new_client

        table = DjangoTable()

        @new_client().consumer("seen", table=table)
        def see(event, context):
            with transaction.atomic(), connection.cursor() as cursor:
                cursor.execute("INSERT INTO seen VALUES (%s)", [event.type])
                table.advance(context)
            os.kill(os.getpid(), signal.SIGTERM)
        """
    (tmp_path / "consumers.py").write_text(dedent(consumers))
    shop.sql("CREATE TABLE seen (type text)")
    Project(tmp_path, node, default=shop).run(
        """
        call_command("migrate")
        append("order-1", NewEvent.json("Placed"))
        call_command("allsource_worker", "consumers:see", "--relay", "--stop-timeout", "200")
        """
    )
    assert shop.sql("SELECT * FROM seen") == [("Placed",)]
    assert shop.rows() == 0


def test_working_needs_a_test_database_and_reports_a_failed_consumer(
    sqlite: Shop, node: MemoryNode, tmp_path: Path
) -> None:
    sqlite.append("order-1", "Stale")
    Project(tmp_path, node, default=sqlite).run(
        f"""
        import threading, types
        import pytest
        from django.core.exceptions import ImproperlyConfigured
        from allsource import Backoff, HandlerFailed, InvalidRequest
        from allsource.django import DjangoTable, new_client, working

        node = types.SimpleNamespace(address={node.address!r}, secret={node.secret!r})
        call_command("migrate")
        with pytest.raises(ImproperlyConfigured), working(node):
            pass
        assert connection.cursor().execute("SELECT count(*) FROM allsource_outbox").fetchone() == (1,)
        connection.settings_dict["TEST"]["NAME"] = connection.settings_dict["NAME"]
        with pytest.raises(ImproperlyConfigured), transaction.atomic(), working(node):
            pass
        with pytest.raises(InvalidRequest), working(node, print):
            pass

        @new_client().consumer("broken", retry=Backoff(attempts=1))
        def broken(event, context):
            raise KeyError

        with working(node, broken):  # it may be stopped before it has started
            pass
        with pytest.raises(HandlerFailed), working(node, broken):
            append("order-1", NewEvent.json("Placed"))
            while not get_client().group("broken").state().failures:
                threading.Event().wait(0.02)

        table, counted = DjangoTable(), []

        @new_client().consumer("new", types=["Paid"], start="end", table=table)
        @transaction.atomic
        def count(event, context):
            table.advance(context)
            counted.append(event.version)

        for _ in range(2):
            with working(node, count):
                paid = get_client().append("order-1", NewEvent.json("Paid"))
                get_client().group("new").wait_for(paid, timeout_s=60)
        assert counted == [2, 3]
        """
    )
    assert stored(node) == ["Placed", "Paid", "Paid"]


def test_a_consumer_without_a_table_waits_for_its_database(
    postgres: Shop, node: MemoryNode, tmp_path: Path
) -> None:
    Project(tmp_path, node, default=postgres).run(
        """
        import logging
        from allsource import Backoff
        from allsource.client.consuming import outages
        from allsource.django import new_client

        outages.FREE_ATTEMPTS = 0
        database, attempts = connection.settings_dict, []
        host, client = database["HOST"], new_client()

        class EndOutage(logging.Handler):
            def emit(self, record):
                if "waiting for the database" in record.getMessage():
                    database["HOST"] = host

        @client.consumer("mails", retry=Backoff(attempts=1))
        def mail(event, context):
            attempts.append(context.attempt)
            with connection.cursor() as cursor:
                if len(attempts) == 1:
                    database["HOST"] = host + "/missing"
                    cursor.execute("SELECT pg_terminate_backend(pg_backend_pid())")
                cursor.execute("SELECT 1")
            mail.stop()

        logging.getLogger("allsource").addHandler(EndOutage())
        with client:
            client.append("order-1", NewEvent.json("Placed"))
            mail.run()
        assert attempts == [1, 1]
        """
    )


def test_pooled_connections_are_returned_and_only_the_failed_database_is_awaited(
    postgres: Shop, node: MemoryNode, tmp_path: Path
) -> None:
    Project(tmp_path, node, default=postgres, stats=postgres).run(
        """
        from contextlib import suppress
        from django.db import DatabaseError
        from allsource import Backoff
        from allsource.django import new_client

        connections["stats"].settings_dict["HOST"] += "/missing"
        client, steps, is_returned = new_client(), [], []

        @client.consumer("mails", retry=Backoff(attempts=1))
        def mail(event, context):
            with suppress(DatabaseError):
                connections["stats"].ensure_connection()
            is_returned.append(bool(steps) and steps[-1].connection is None)
            steps.append(connections["default"])  # the next call may run in another thread
            connection.settings_dict["OPTIONS"].pop("pool", None)  # it needs another package
            with connection.cursor() as cursor:
                if len(steps) == 1:
                    cursor.execute("SELECT pg_terminate_backend(pg_backend_pid())")
            if event.version == 2:
                connection.settings_dict["OPTIONS"]["pool"] = True
                type(connections["default"]).pool = None
            if event.version == 3:
                mail.stop()

        with client:
            client.append("order-1", [NewEvent.json("Placed") for _ in range(3)])
            mail.run()
        assert is_returned == [False, True, False, True], is_returned
        """
    )


def test_a_consumer_without_a_table_waits_for_a_promotion(
    postgres: Shop, node: MemoryNode, tmp_path: Path
) -> None:
    postgres.sql("CREATE SEQUENCE probes")
    postgres.sql(
        "CREATE FUNCTION pg_is_in_recovery() RETURNS bool AS 'SELECT nextval(''probes'') < 3' LANGUAGE sql"
    )
    postgres.url += ",pg_catalog"  # after the schema, whose function then pretends to be a standby's
    Project(tmp_path, node, default=postgres).run(
        """
        from allsource import Backoff
        from allsource.django import new_client

        client, attempts = new_client(), []

        @client.consumer("mails", retry=Backoff(attempts=1))
        @transaction.atomic
        def mail(event, context):
            attempts.append(context.attempt)
            with connection.cursor() as cursor:
                if len(attempts) == 1:
                    cursor.execute("SET TRANSACTION READ ONLY")
                cursor.execute("CREATE TABLE mails ()")
            mail.stop()

        with client:
            client.append("order-1", NewEvent.json("Placed"))
            mail.run()
        assert attempts == [1, 1]
        """
    )
