"""examples/shop as it runs in production: a relay, a worker and customers, each a process of its own."""

import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psycopg

from integration.console.nodes import Nodes
from integration.deploy.tools import ROOT, run, tied
from integration.harness import CLIENT_SECRET, DEADLINE_S
from tests.storage.postgres_server import PostgresServer

PROJECT = ROOT / "examples" / "shop"
COMMANDS = {
    "relay": ["manage.py", "allsource_relay"],
    "worker": ["manage.py", "allsource_worker", "orders.consumers:ALL"],
    "customers": ["-P", str(Path(__file__).with_name("shop_customers.py"))],
}


class Shop:
    def __init__(self, nodes: Nodes, server: PostgresServer, logs: Path) -> None:
        self.nodes, self.server, self._logs = nodes, server, logs
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self._allowed = 0
        self._environment = {
            **os.environ,
            "ALLSOURCE_NODES": ",".join(nodes.process.addresses),
            "ALLSOURCE_SECRET": CLIENT_SECRET,
            "DJANGO_SETTINGS_MODULE": "settings",
            "PYTHONPATH": str(PROJECT),
            "PGDATABASE": "postgres",
            "PGUSER": "postgres",
            "PGHOST": str(server.directory),
        }

    def __enter__(self) -> Shop:
        self.manage("migrate")
        for name in COMMANDS:
            self.start(name)
        return self

    def __exit__(self, *_: object) -> None:
        for name in list(self.processes):
            self.kill(name)
            print(f"--- {name}\n{self.log(name)[-4000:]}")

    def manage(self, *arguments: str) -> str:
        return run(sys.executable, "manage.py", *arguments, cwd=PROJECT, env=self._environment)

    def start(self, name: str) -> None:
        with (self._logs / f"{name}.log").open("ab") as log:
            self.processes[name] = subprocess.Popen(
                tied(sys.executable, *COMMANDS[name]),
                cwd=PROJECT,
                env=self._environment,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                bufsize=0,
            )

    def kill(self, name: str) -> None:
        with self.processes.pop(name) as process:
            process.kill()

    def log(self, name: str) -> str:
        return (self._logs / f"{name}.log").read_text()

    def allow(self, orders: int) -> int:
        """Let the customers begin this many more orders, and return the total."""
        self._allowed += orders
        self.processes["customers"].stdin.write(b"%d\n" % self._allowed)
        return self._allowed

    def until_all_are_placed(self) -> None:
        with self.processes.pop("customers") as customers:
            customers.stdin.close()
            try:
                assert customers.wait(DEADLINE_S) == 0, self.log("customers")
            finally:
                customers.kill()

    def until(self, condition: Callable[[], object], what: str) -> None:
        """Wait for a condition. No process may end by itself."""
        print(f"{time.strftime('%X')} waiting for {what}", flush=True)
        deadline = time.monotonic() + DEADLINE_S
        while not condition():
            assert [name for name, each in self.processes.items() if each.poll() is not None] == []
            assert time.monotonic() < deadline, f"timed out waiting for {what}"
            time.sleep(0.1)

    def until_none(self, remaining: Callable[[], int], what: str) -> None:
        """Wait for a backlog to drain. On a busy machine that takes long, so only a standstill fails."""
        while before := remaining():
            self.until(lambda: remaining() <= max(0, before - 500), f"fewer than {before} {what}")

    def sql(self, statement: str) -> list[Any]:
        with psycopg.connect(self.server.dsn) as connection:
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else []

    def count(self, rows: str) -> int:
        return self.sql(f"SELECT count(*) FROM {rows}")[0][0]

    def counted(self) -> int:
        """The number of orders in the read model."""
        return self.sql("SELECT coalesce(sum(orders), 0) FROM orders_revenue")[0][0]

    @contextmanager
    def revenue_locked(self) -> Iterator[None]:
        """Keep the handlers from finishing, and so keep work outstanding however fast the machine is."""
        connection = psycopg.connect(self.server.dsn)
        try:
            connection.execute("LOCK orders_revenue IN SHARE MODE")
            yield
        finally:
            connection.close()
