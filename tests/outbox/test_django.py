"""The app `allsource.django`. Django's state is global, so each test runs a project in another process."""

import os
import subprocess
import sys
from pathlib import Path
from textwrap import dedent
from types import SimpleNamespace
from urllib.parse import parse_qsl, urlsplit

import pytest

from allsource.storage.postgres.target import with_schema
from allsource.testing.node import MemoryNode
from tests.outbox.shop import Shop
from tests.storage.postgres_server import PostgresServer

pytestmark = pytest.mark.process

PRELUDE = """\
import django
django.setup()
from django.core.management import call_command
from django.db import connection, connections, transaction
from allsource import NewEvent
from allsource.django import append, database_url, get_client
"""
COUNTER = """\
from django.db import transaction
from allsource.django import DjangoTable, get_client, new_client

seen = []


def counter(using="default"):
    table = DjangoTable(using)

    @new_client().consumer("count", types=["Placed"], table=table)
    @transaction.atomic(using)
    def count(event, context):
        table.advance(context)
        seen.append(event.stream)

    return count


def wait_for(appended):
    get_client().group("count").wait_for(appended, timeout_s=60)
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
        (directory / "counting.py").write_text(COUNTER)

    def configure(self, code: str) -> Project:
        """Add to the settings."""
        with (self.directory / "settings.py").open("a") as settings:
            settings.write(dedent(code))
        return self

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
    existing.sql("INSERT INTO allsource_marks VALUES ('count', 2, 7, 1)")
    printed = Project(tmp_path, node, default=new, other=existing).run(
        """
        from contextlib import suppress
        from django.core.management import CommandError

        for alias in ("default", "other"):
            call_command("migrate", database=alias)
        call_command("migrate", "allsource", "zero", database="other")
        call_command("migrate", database="other")
        call_command("makemigrations", "--check")
        call_command("dumpdata", "allsource.Position", database="other")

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

        try:
            call_command("allsource_relay", "--once")
        except CommandError:
            call_command("allsource_outbox", "list")
        call_command("allsource_outbox", "retry", "--all", "--force")
        call_command("allsource_relay", "--once")
        call_command("allsource_relay", "--once", database="other")
        """
    )
    assert "wrong_expected_version" in printed
    assert '"partition": 2, "position": 7' in printed
    assert stored(node) == ["Placed", "Paid", "Held", "Earlier", "Other"]
    assert new.sql("SELECT * FROM allsource_marks") == []


@pytest.mark.parametrize("names", [("postgres", "sqlite"), ("sqlite", "postgres")])
def test_a_dump_moves_the_outbox_and_the_positions(
    names: tuple[str, str], request: pytest.FixtureRequest, node: MemoryNode, tmp_path: Path
) -> None:
    old, new = map(request.getfixturevalue, names)
    Project(tmp_path, node, default=old, new=new).run(
        """
        import asyncio
        from allsource.django import DjangoTable

        async def set_positions(using, positions):
            table = DjangoTable(using)
            for partition, position in positions.items():
                await table.claim("count", partition, 1)
                await table.begin("count", partition, 1, position)

        for alias in ("default", "new"):
            call_command("migrate", database=alias)
        asyncio.run(set_positions("default", {0: 10, 1: 11}))
        asyncio.run(set_positions("new", {2: 0, 1: 0}))  # the same numbers belong to other rows
        append("order-1", NewEvent.json("Placed"))
        append("order-1", NewEvent.json("Paid"))
        append("order-2", NewEvent.json("Early"), using="new")

        call_command("dumpdata", output="dump.json")
        for _ in range(2):
            call_command("loaddata", "dump.json", database="new")
        call_command("flush", interactive=False)
        asyncio.run(set_positions("new", {3: 13}))
        append("order-1", NewEvent.json("Sent"), using="new")
        """
    )
    positions = new.sql("SELECT partition, position FROM allsource_marks ORDER BY partition")
    assert positions == [(0, 10), (1, 11), (2, 0), (3, 13)]
    new.drain_into(node)
    assert stored(node) == ["Early", "Placed", "Paid", "Sent"]
    assert (old.rows(), old.sql("SELECT * FROM allsource_marks")) == (0, [])


def test_an_append_in_the_transaction_of_another_database(
    sqlite: Shop, node: MemoryNode, tmp_path: Path
) -> None:
    orders = Shop(f"sqlite:///{tmp_path}/orders.db")
    Project(tmp_path, node, default=sqlite, orders=orders).run(
        """
        from django.test import TestCase
        from allsource import InvalidRequest

        def place(**options):
            append("order-1", NewEvent.json("Placed"), **options)

        def refused():
            TestCase().assertRaisesRegex(InvalidRequest, "using='orders'", place)

        with transaction.atomic("orders"):
            refused()
            place(using="orders")
            place(using="default")
            with transaction.atomic():
                refused()
        place()

        class Both(TestCase):
            databases = {"default", "orders"}

        blocks = Both._enter_atomics()
        place()
        with transaction.atomic("orders"):
            refused()
        Both._rollback_atomics(blocks)

        connections["orders"].settings_dict["ATOMIC_REQUESTS"] = True
        with transaction.atomic("orders"):
            refused()
            with transaction.atomic():
                place()
        """
    )
    assert (sqlite.rows(), orders.rows()) == (3, 1)


def test_tests_without_migrations_share_a_node(shop: Shop, node: MemoryNode, tmp_path: Path) -> None:
    project = Project(tmp_path, node, default=shop).configure(
        """
        DATABASES["default"]["TEST"] = {"MIGRATE": False, "NAME": "test_shop"}
        DATABASES["default"].pop("OPTIONS", None)
        """
    )
    project.run(
        f"""
        import logging, types
        from django.test import utils
        from allsource.django import working
        from counting import counter, seen, wait_for

        warnings = []
        logging.getLogger("allsource.relay").warning = lambda *arguments: warnings.append(arguments)
        node = types.SimpleNamespace(address={node.address!r}, secret={node.secret!r})
        databases, count = utils.setup_databases(0, interactive=False), counter()
        for test in (1, 3):
            with working(node, count):
                wait_for(append(f"order-{{test}}", NewEvent.json("Placed")))
                call_command("flush", interactive=False)
                wait_for(append(f"order-{{test + 1}}", NewEvent.json("Placed")))
            call_command("flush", interactive=False)
        utils.teardown_databases(databases, 0)
        assert (seen, warnings) == (["order-1", "order-2", "order-3", "order-4"], []), (seen, warnings)
        """
    )


def test_routers_other_vendors_and_the_check(sqlite: Shop, node: MemoryNode, tmp_path: Path) -> None:
    (tmp_path / "vendor").mkdir()
    backend = """
        from django.db.backends.sqlite3 import base, features

        class Features(features.DatabaseFeatures):
            supports_partial_indexes = supports_update_conflicts_with_target = False

        class DatabaseWrapper(base.DatabaseWrapper):
            vendor, features_class = "other", Features
        """
    (tmp_path / "vendor" / "base.py").write_text(dedent(backend))
    project = Project(tmp_path, node, default=sqlite).configure(
        """
        for alias in ("views", "immediate", "legacy"):
            DATABASES[alias] = {**DATABASES["default"], "NAME": alias, "TEST": {"NAME": f"test_{alias}"}}
        DATABASES["default"]["TEST"] = {"NAME": "test_default"}
        DATABASES["immediate"]["OPTIONS"] = {"transaction_mode": "immediate"}
        DATABASES["legacy"]["ENGINE"] = "vendor"

        class Router:
            def allow_migrate(self, db, app_label, model_name=None, **hints):
                if db in ("default", "views"):
                    return model_name is not None and (db == "views") == (model_name == "position")

        DATABASE_ROUTERS = [Router()]
        """
    )
    project.run(
        f"""
        import types
        from django.core import checks
        from django.test import utils
        from allsource.django import working
        from counting import counter, seen, wait_for

        (warning,) = checks.run_checks()
        assert (warning.id, warning.level) == ("allsource.W001", checks.WARNING)
        assert "'default'" in warning.msg and "transaction_mode" in warning.hint

        names = ["default", "views", "legacy"]
        utils.setup_databases(0, interactive=False, aliases=names, serialized_aliases=names)
        assert checks.run_checks(databases=names) == [warning]
        node = types.SimpleNamespace(address={node.address!r}, secret={node.secret!r})
        for test in (1, 2):
            with working(node, counter("views")):
                wait_for(append(f"order-{{test}}", NewEvent.json("Placed")))
            for alias in names:
                call_command("dumpdata", database=alias)
                call_command("dumpdata", "--all", database=alias)
                call_command("flush", database=alias, interactive=False)
        assert seen == ["order-1", "order-2"]
        tables = [set(connections[a].introspection.table_names()) - {{"django_migrations"}} for a in names]
        assert tables == [{{"allsource_outbox", "allsource_outbox_relay"}}, {{"allsource_marks"}}, set()]
        """
    )


def test_greenlets_share_the_client_if_gevent_patches_after_the_import(sqlite, node, tmp_path):
    Project(tmp_path, node, default=sqlite).run(
        """
        import gevent.monkey

        gevent.monkey.patch_all(ssl=False)
        requests = [gevent.spawn(get_client) for _ in range(2)]
        assert requests[0].get() is requests[1].get()
        """
    )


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
        call_command("allsource_worker", "consumers:see", "--relay", "--stop-timeout", "200s")
        """
    )
    assert shop.sql("SELECT * FROM seen") == [("Placed",)]
    assert shop.rows() == 0


def test_a_read_model_reads_another_database_and_does_not_write_it(
    sqlite: Shop, node: MemoryNode, tmp_path: Path
) -> None:
    reports = Shop(f"sqlite:///{tmp_path}/reports.db")
    reports.sql("CREATE TABLE seen (type text)")
    project = Project(tmp_path, node, default=sqlite, reports=reports).configure(
        """
        CACHES = {"default": {"BACKEND": "django.core.cache.backends.db.DatabaseCache", "LOCATION": "c"}}

        class Router:
            def db_for_write(self, model, **_):
                return "reports" if model._meta.app_label == "django_cache" else None

            db_for_read = db_for_write

        DATABASE_ROUTERS = [Router()]
        """
    )
    project.run(
        """
        from django.core.cache import cache
        from django.db import connections, transaction
        from allsource import Backoff, HandlerFailed
        from allsource.django import DjangoTable, new_client

        call_command("migrate")
        call_command("createcachetable", database="reports")
        client, read = new_client(), []
        client.append("order-1", NewEvent.json("Placed"))

        @client.read_model("seen", table=DjangoTable(), poison="stop", retry=Backoff(attempts=1))
        def see(event, connection):
            with connections["reports"].cursor() as cursor:
                cache.set("last", event.type)
                read.append(cursor.execute("SELECT 'delete from'").fetchone())
                cursor.execute("INSERT INTO seen VALUES (%s)", [event.type])

        @client.consumer("own", table=DjangoTable(), poison="stop", retry=Backoff(attempts=1))
        def own(event, context):
            with transaction.atomic(), connections["reports"].cursor() as cursor:
                DjangoTable().advance(context)
                cursor.execute("/* traced */ INSERT INTO seen VALUES (%s)", [event.type])

        for member in (see, own):
            try:
                member.run()
            except HandlerFailed as error:
                assert read and "DjangoTable(using='reports')" in str(error), error
        assert cache.get("last") == "Placed"
        """
    )
    assert reports.sql("SELECT * FROM seen") == []


COUNTS_THROUGH_OTHER = """
    import threading
    from allsource import Backoff
    from allsource.django import DjangoTable, new_client

    call_command("migrate")
    client, failed = new_client(), []
    client.append("order-1", [NewEvent.json("Placed", number) for number in range(4)])

    def clear(_):
        connections[WRITER].cursor().execute("DELETE FROM seen")

    client.read_model("seen", table=DjangoTable(), clear=clear)(lambda *_: None).rebuild()

    @client.read_model("seen", table=DjangoTable(), poison="stop", retry=Backoff(2, 0.001))
    def see(event, _):
        with connections["other"].cursor() as cursor:
            cursor.execute("SELECT count(*) FROM seen")
            (earlier,) = cursor.fetchone()
        with transaction.atomic(WRITER), connections[WRITER].cursor() as cursor:
            cursor.execute("INSERT INTO seen VALUES (%s)", [earlier])
        if event.json() == 2 and not failed:
            failed.append(event)
            raise ValueError

    running = threading.Thread(target=see.run)
    running.start()
    try:
        client.group("seen").caught_up(timeout_s=60)
    finally:
        see.stop()
        running.join()
"""


def count_through_other(project: Project, shop: Shop, writer: str) -> None:
    project.run(f"WRITER = {writer!r}" + dedent(COUNTS_THROUGH_OTHER))
    assert shop.sql("SELECT earlier FROM seen ORDER BY 1") == [(number,) for number in range(4)]


def test_a_second_alias_with_the_same_settings_is_in_the_transaction(
    shop: Shop, node: MemoryNode, tmp_path: Path
) -> None:
    shop.sql("CREATE TABLE seen (earlier int)")
    count_through_other(Project(tmp_path, node, default=shop, other=shop), shop, "other")


def test_a_read_with_other_settings_sees_the_earlier_events(
    sqlite: Shop, node: MemoryNode, tmp_path: Path
) -> None:
    sqlite.sql("CREATE TABLE seen (earlier int)")
    project = Project(tmp_path, node, default=sqlite, other=sqlite)
    count_through_other(
        project.configure('DATABASES["other"]["OPTIONS"] = {"timeout": 9}'), sqlite, "default"
    )


@pytest.mark.postgres
@pytest.mark.parametrize("kind", ["read_model", "consumer"])
def test_a_read_from_a_lagging_standby_sees_the_earlier_events(
    postgres: Shop, server: PostgresServer, node: MemoryNode, tmp_path: Path, kind: str
) -> None:
    postgres.sql("CREATE TABLE seen (earlier int)")
    project = Project(tmp_path, node, default=postgres, other=postgres)
    with server.standby(recovery_min_apply_delay="1h") as standby:
        project.configure(f'DATABASES["other"]["HOST"] = {str(standby.directory)!r}').run(
            f"""
            from allsource.django import DjangoTable, new_client

            call_command("migrate")
            client, table = new_client(), DjangoTable()
            client.append("order-1", [NewEvent.json("Placed", number) for number in range(3)])

            @client.{kind}("seen", table=table, poison="stop")
            @transaction.atomic
            def see(event, context):
                if {kind == "consumer"}:
                    table.advance(context)
                with connections["other"].chunked_cursor() as cursor:
                    cursor.execute("SELECT count(*) FROM seen")
                    connection.cursor().execute("INSERT INTO seen VALUES (%s)", cursor.fetchone())
                if event.json() == 2:
                    see.stop()

            see.run()
            """
        )
    assert postgres.sql("SELECT earlier FROM seen ORDER BY 1") == [(0,), (1,), (2,)]


def test_an_append_follows_the_routers_to_the_only_outbox(
    sqlite: Shop, node: MemoryNode, tmp_path: Path
) -> None:
    legacy = Shop(f"sqlite:///{tmp_path}/legacy.db")
    project = Project(tmp_path, node, default=legacy, orders=sqlite).configure(
        """
        class Router:
            def allow_migrate(self, db, app_label, **_):
                return db == "orders"

        DATABASE_ROUTERS = [Router()]
        """
    )
    project.run(
        """
        import pytest
        from allsource import InvalidRequest

        with transaction.atomic("orders"):
            append("order-1", NewEvent.json("Placed"))
            with transaction.atomic():
                with pytest.raises(InvalidRequest):
                    append("order-1", NewEvent.json("Lost"))
                append("order-1", NewEvent.json("Paid"), using="orders")
        with transaction.atomic(), pytest.raises(InvalidRequest):
            append("order-1", NewEvent.json("Sent"))
        """
    )
    assert (sqlite.rows(), legacy.rows()) == (2, 0)


def test_working_needs_a_test_database_and_reports_a_failed_consumer(
    sqlite: Shop, node: MemoryNode, tmp_path: Path
) -> None:
    sqlite.append("order-1", "Stale")
    Project(tmp_path, node, default=sqlite).run(
        f"""
        import threading, types
        from datetime import timedelta
        import pytest
        from django.core.exceptions import ImproperlyConfigured
        from allsource import Backoff, HandlerFailed, InvalidRequest
        from allsource.django import DjangoTable, new_client, working
        from allsource.testing.node import MemoryNode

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

        with working(node, new_client().schedule("tick", "* * * * * *", type="Tick")):
            with get_client().subscribe(stream="schedule-tick") as ticks:
                assert next(iter(ticks)).type == "Tick"

        with MemoryNode(partitions=1) as own:
            with working(own, new_client().schedule("hourly", "0 * * * *", type="Tick")):
                for hours in (10, 20):
                    own.advance(timedelta(hours=10))
                    assert get_client().read_stream("schedule-hourly").current_version >= hours
                with own.away():
                    own.advance(timedelta(hours=1))
            own.advance(timedelta(hours=1))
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


def test_a_write_through_an_alias_that_is_read_only_on_purpose_is_an_attempt(
    postgres: Shop, node: MemoryNode, tmp_path: Path
) -> None:
    Project(tmp_path, node, default=postgres, replica=postgres).run(
        """
        from contextlib import suppress
        from allsource import Backoff, HandlerFailed
        from allsource.django import new_client

        connections["replica"].settings_dict["OPTIONS"] = {"options": "-c default_transaction_read_only=on"}
        client, attempts = new_client(), []

        @client.consumer("mails", retry=Backoff(2, 0.01, 0.01))
        def mail(event, context):
            attempts.append(context.attempt)
            with connections["replica"].cursor() as cursor:
                cursor.execute("CREATE TABLE mails ()")

        with client, suppress(HandlerFailed):
            client.append("order-1", NewEvent.json("Placed"))
            mail.run()
        assert attempts == [1, 2], attempts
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


def test_a_database_serves_as_the_store_without_a_secret(postgres: Shop, tmp_path: Path) -> None:
    url = with_schema(postgres.url, "store_of_django")
    project = Project(tmp_path, SimpleNamespace(address="", secret=""), default=postgres)
    project.configure(f"ALLSOURCE = dict(ADDRESSES={url!r}, TIMEOUT_S=60)").run(
        f"""
        import os, signal
        from allsource.cli.app import run
        from allsource.django import new_client

        def place(kind):
            with transaction.atomic():
                append("order-1", NewEvent.json(kind))

        seen = []

        @new_client().consumer("mails")
        def mail(event, context):
            seen.append(event.type)
            if event.type == "Sent":
                os.kill(os.getpid(), signal.SIGTERM)

        call_command("migrate")
        place("Placed")
        call_command("allsource_relay", "--once")
        place("Paid")
        assert run(["relay", database_url(), "--once", "--node", {url!r}, "--timeout", "60"]) == 0
        assert len(get_client().read_stream("order-1").events) == 2
        place("Sent")
        call_command("allsource_worker", "__main__:mail", "--relay")
        assert seen == ["Placed", "Paid", "Sent"]
        """
    )


@pytest.mark.parametrize("has_own_filter", [False, True])
def test_an_error_mail_lacks_the_password_of_the_store(
    sqlite: Shop, node: MemoryNode, tmp_path: Path, has_own_filter: bool
) -> None:
    project = Project(tmp_path, node, default=sqlite).configure(
        """
        ALLSOURCE = {"ADDRESSES": "postgresql://shop:hunter2@/shop".split(",")}
        ADMINS, SECRET_KEY, MAIL_ADDRESSES = [("Ada", "ada@example.com")], "key", "visible"
        EMAIL_BACKEND = "django.core.mail.backends.console.EmailBackend"
        """
    )
    if has_own_filter:
        project.configure('DEFAULT_EXCEPTION_REPORTER_FILTER = "hiding.Filter"')
        (tmp_path / "hiding.py").write_text(
            "import re\nfrom django.views.debug import SafeExceptionReporterFilter\n"
            "class Filter(SafeExceptionReporterFilter): hidden_settings = re.compile('KEY')"
        )
    mail = project.run('import logging; logging.getLogger("django.request").error("a view has failed")')
    assert "visible" in mail
    assert "hunter2" not in mail
