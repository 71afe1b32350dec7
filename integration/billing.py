"""examples/billing as it runs in production: a web server and a worker, each a process of its own."""

import os
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import httpx

from allsource.cli.control.ports import free_ports
from integration.console.nodes import Nodes
from integration.deploy.tools import ROOT, run, tied
from integration.harness import CLIENT_SECRET, DEADLINE_S
from tests.storage.postgres_server import PostgresServer

PROJECT = ROOT / "examples" / "billing"


def months_ago(months: int) -> str:
    """A start after which this many renewals are due, and the next is not near."""
    return (datetime.now(UTC) - timedelta(days=30.4 * months + 15)).isoformat()


class Release:
    """One version of the service, from the directory `project`. Without `nodes`, on PostgreSQL alone."""

    def __init__(
        self,
        nodes: Nodes | None,
        server: PostgresServer,
        logs: Path,
        project: Path = PROJECT,
        webhook: str = "",
    ) -> None:
        self._project, self._logs = project, logs
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        database, (port,) = server.dsn.replace("postgresql:", "postgresql+psycopg:"), free_ports(1)
        self.url = f"http://127.0.0.1:{port}"
        self._commands = {
            "api": ["uvicorn", "api:app", "--port", str(port), "--no-access-log"],
            "worker": ["allsource", "worker", "wiring:worker", "--relay", database],
        }
        self._environment = {
            **os.environ,
            "ALLSOURCE_NODES": "",
            "DATABASE_URL": database,
            "WEBHOOK_URL": webhook,
        }
        if nodes is not None:
            self.use(nodes)

    def use(self, nodes: Nodes) -> None:
        """Give later processes the address of a cluster."""
        addresses = ",".join(nodes.process.addresses)
        self._environment |= {"ALLSOURCE_NODES": addresses, "ALLSOURCE_SECRET": CLIENT_SECRET}

    def __enter__(self) -> Release:
        return self

    def __exit__(self, *_: object) -> None:
        for name in list(self._processes):
            self.kill(name)
            print(f"--- {self._log(name).name}\n{self._log(name).read_text()[-4000:]}")

    def run(self, module: str, *arguments: str) -> str:
        return run(sys.executable, "-m", module, *arguments, cwd=self._project, env=self._environment)

    def start(self, *names: str, options: Sequence[str] = ()) -> None:
        for name in names:
            with self._log(name).open("ab") as log:
                self._processes[name] = subprocess.Popen(
                    tied(sys.executable, "-m", *self._commands[name], *options),
                    cwd=self._project,
                    env=self._environment,
                    stdout=log,
                    stderr=log,
                )

    def kill(self, name: str) -> None:
        with self._processes.pop(name) as process:
            process.kill()

    def stop(self, name: str) -> None:
        self._processes[name].terminate()
        self._processes[name].wait(DEADLINE_S)
        del self._processes[name]

    def _log(self, name: str) -> Path:
        return self._logs / f"{self._project.name}-{name}.log"


def until[T](condition: Callable[[], T], what: str) -> T:
    """The first true result of `condition`."""
    deadline = time.monotonic() + DEADLINE_S
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.2)
    return result


class Caller:
    """Repeats each request until it has a definite response. `url` may change meanwhile."""

    def __init__(self, http: httpx.Client, url: str) -> None:
        self._http, self.url = http, url

    def send(self, method: str, path: str, body: Any = None, key: str = "unused") -> Any:
        def attempt() -> httpx.Response | None:
            try:
                response = self._http.request(
                    method, self.url + path, json=body, headers={"Idempotency-Key": key}, timeout=DEADLINE_S
                )
            except httpx.TransportError:
                return None
            return None if response.status_code == 503 else response

        response = until(attempt, f"a response to {method} {path}")
        assert response.is_success, response.text
        return response.json() if response.content else None
