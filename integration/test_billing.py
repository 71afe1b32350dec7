"""The FastAPI example takes repeated requests. On PostgreSQL alone, its worker is killed, and its
database is restored from a dump. It then moves to three nodes, loses one, and replaces its read model."""

import json
import shutil
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any
from uuid import UUID

import httpx
import psycopg
import pytest

from allsource.client import BlockingClient
from integration.billing import PROJECT, Caller, Release, months_ago, until
from integration.console.nodes import running
from integration.harness import CLIENT_SECRET, DEADLINE_S, PATIENCE_S
from tests.examples import replaced
from tests.storage.postgres_server import PostgresServer

MONTHS, AT_ONCE = 6, 5
PAID = '    Column("paid", Boolean, nullable=False),\n'
SECOND_VERSION = {
    "tables.py": {"invoices_v1": "invoices_v2", PAID: PAID + '    Column("stream", Text),\n'},
    "handlers.py": {"paid=False": "paid=False, stream=event.stream"},
}
MIGRATION = "CREATE TABLE invoices_v2 (LIKE invoices_v1 INCLUDING ALL, stream text)"


class Customers:
    """Each registers, subscribes from some months ago, and pays the first invoice. It sends every command
    twice."""

    def __init__(self, caller: Caller, threads: ThreadPoolExecutor) -> None:
        self._caller, self._threads = caller, threads
        self._since = months_ago(MONTHS - 1)
        self.ids: list[str] = []
        self._visits: list[Future[None]] = []

    def admit(self) -> None:
        for _ in range(AT_ONCE):
            self.ids.append(str(UUID(int=len(self.ids) + 1)))
            self._visits.append(self._threads.submit(self._visit, self.ids[-1]))

    def repeat(self) -> None:
        """The first customer sends all commands again."""
        self._visit(self.ids[0])

    def finish(self) -> None:
        for visit in self._visits:
            visit.result()

    def _visit(self, customer: str) -> None:
        send, own = self._caller.send, f"/customers/{customer}"
        self._twice("PUT", own, {"email": f"{customer}@example.com"})
        self._twice("POST", f"{own}/subscriptions", {"plan": "basic", "since": self._since})
        (first,) = until(  # the months are in different partitions, so they arrive in any order
            lambda: [each for each in send("GET", f"{own}/invoices") if each["month"] == 1],
            "the first invoice",
        )
        self._twice("PUT", f"/invoices/{first['invoice']}/payment", {"reference": customer})

    def _twice(self, *request: Any) -> None:
        assert self._caller.send(*request) == self._caller.send(*request)


@contextmanager
def receiving(received: dict[str, Any]) -> Iterator[str]:
    """The URL of a webhook that keeps each body under its idempotency key."""

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            size = int(self.headers["Content-Length"])
            if len(body := self.rfile.read(size)) == size:  # or else the worker was killed
                received[self.headers["Idempotency-Key"]] = json.loads(body)
                self.send_response_only(204)
                self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Receiver) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def sql(server: PostgresServer, statement: str) -> list[Any]:
    with psycopg.connect(server.dsn) as connection:
        cursor = connection.execute(statement)
        return cursor.fetchall() if cursor.description else []


@contextmanager
def amid_work(server: PostgresServer, customers: Customers) -> Iterator[None]:
    """The block begins while requests are open and a handler is in its transaction, on any machine."""
    blocked = "SELECT 1 FROM pg_locks WHERE NOT granted AND relation = 'invoices_v1'::regclass"
    with closing(psycopg.connect(server.dsn)) as connection:
        connection.execute("LOCK invoices_v1 IN SHARE MODE")
        customers.admit()
        until(lambda: sql(server, blocked), "a handler to be in its transaction")
        yield


def restore_from_a_dump(server: PostgresServer) -> None:
    server._run("pg_dump", "--format=custom", "--file=dump", server.dsn)
    sql(server, "DROP SCHEMA allsource, public CASCADE; CREATE SCHEMA public")
    server._run("pg_restore", "--exit-on-error", f"--dbname={server.dsn}", "dump")


def stored(client: BlockingClient, event_type: str) -> list[Any]:
    return [event for event in client.scan(prefix="invoice-") if event.type == event_type]


def wait_for_work(client: BlockingClient, customers: Customers, read_model: str) -> None:
    until(lambda: len(stored(client, "InvoiceIssued")) >= MONTHS * len(customers.ids), "all renewals")
    for group in ("renewals", read_model, "webhook"):
        client.group(group).caught_up(timeout_s=DEADLINE_S)


def second_version(directory: Path) -> Path:
    shutil.copytree(PROJECT, directory)
    for name, changes in SECOND_VERSION.items():
        (directory / name).write_text(replaced((directory / name).read_text(), changes))
    return directory


@pytest.mark.timeout(600)
@pytest.mark.usefixtures("_forks")
def test_each_invoice_exists_once_after_kills_a_restore_a_move_and_a_new_read_model(
    server: PostgresServer, tmp_path: Path
) -> None:
    received: dict[str, Any] = {}
    with ExitStack() as stack:
        enter = stack.enter_context
        webhook = enter(receiving(received))
        old = enter(Release(None, server, tmp_path, webhook=webhook))
        new = enter(Release(None, server, tmp_path, second_version(tmp_path / "second"), webhook))
        threads = enter(ThreadPoolExecutor(2 * AT_ONCE))
        caller = Caller(
            enter(httpx.Client(trust_env=False)), old.url
        )  # after a failure, closing it ends them
        customers = Customers(caller, threads)
        old.run("alembic", "upgrade", "head")
        old.start("api", "worker")

        with amid_work(server, customers):
            old.kill("worker")
        old.kill("api")
        restore_from_a_dump(server)
        old.run("allsource", "retention", "resume", "--yes", "--node", server.dsn)
        old.start("api", "worker")
        customers.finish()

        with BlockingClient(server.dsn, timeout_s=PATIENCE_S) as client:
            wait_for_work(client, customers, "invoices_v1")
            until(lambda: not sql(server, "SELECT 1 FROM allsource_outbox"), "an empty outbox")
            old.stop("api")
            old.stop("worker")
            groups = [client.group(name) for name in ("renewals", "invoices_v1", "reports", "webhook")]
            until(lambda: not any(group.state().members for group in groups), "the members to leave")
        nodes = enter(running(tmp_path, 3, partitions=4))
        client = enter(BlockingClient(nodes.process.addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S))
        old.use(nodes)
        new.use(nodes)
        old.run("allsource", "move", server.dsn, "--node", nodes.process.addresses[0], "--timeout", "60")
        old.start("api", "worker")
        customers.repeat()

        with amid_work(server, customers):
            nodes.kill("n1")
        customers.finish()
        nodes.restore()
        wait_for_work(client, customers, "invoices_v1")
        settled = {event.stream for event in stored(client, "InvoicePaid")}
        assert sorted(sql(server, "SELECT invoice::text, paid FROM invoices_v1")) == sorted(
            (event.json()["invoice"], event.stream in settled) for event in stored(client, "InvoiceIssued")
        )

        sql(server, MIGRATION)
        new.start("worker", "api")
        customers.admit()
        before = sql(server, "SELECT invoice FROM invoices_v1")
        new.run("allsource", "groups", "wait", "invoices_v2", "--node", nodes.process.addresses[0])
        assert set(before) <= set(sql(server, "SELECT invoice FROM invoices_v2"))
        customers.admit()
        caller.url = new.url
        old.stop("api")
        old.stop("worker")
        customers.finish()

        wait_for_work(client, customers, "invoices_v2")
        issued = stored(client, "InvoiceIssued")
        paid = [event.stream for event in stored(client, "InvoicePaid")]
        facts = {event.stream: event.json() for event in issued}
        assert sorted((event.json()["customer"], event.json()["month"]) for event in issued) == [
            (customer, month) for customer in customers.ids for month in range(1, MONTHS + 1)
        ]
        assert sorted(paid) == sorted(stream for stream, each in facts.items() if each["month"] == 1)
        assert len(list(client.scan(prefix="subscription-"))) == len(customers.ids)
        assert len(list(client.scan_timers())) == len(customers.ids)
        assert received == {str(event.uuid): event.json() for event in issued}
        shown = [row for each in customers.ids for row in caller.send("GET", f"/customers/{each}/invoices")]
        assert sorted(shown, key=lambda row: row["stream"]) == [
            {**facts[stream], "stream": stream, "paid": stream in paid} for stream in sorted(facts)
        ]
