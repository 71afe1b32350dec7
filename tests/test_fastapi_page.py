"""The FastAPI guide: its code is that of examples/billing, its commands run, and its tests pass."""

import json
import os
import re
import shlex
import subprocess
import sys
import textwrap
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from uuid import uuid4

import httpx
import pytest
from fastapi.encoders import jsonable_encoder

from allsource import NewEvent, open_repository
from allsource.cli.control.ports import free_ports
from allsource.testing.node import MemoryNode
from tests.examples import README, fenced, page, replaced
from tests.storage.postgres_server import PostgresServer
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.process

BILLING = README.parent / "examples" / "billing"
GUIDE = page("guides/fastapi")


@pytest.fixture(autouse=True)
def _environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("ALLSOURCE_NODES", raising=False)
    monkeypatch.delenv("WEBHOOK_URL", raising=False)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")


def shell(script: str) -> str:
    done = subprocess.run(["sh", "-ec", script], cwd=BILLING, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + DEADLINE_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.2)


def test_the_code_is_that_of_the_example() -> None:
    source = "".join(path.read_text() for path in BILLING.rglob("*.py"))
    assert fenced(GUIDE, "python")
    for block in fenced(GUIDE, "python"):
        assert any(textwrap.indent(block, " " * depth) in source for depth in (0, 4, 8)), block


def test_the_plumbing_has_fewer_than_50_lines() -> None:
    text = "".join(
        (BILLING / name).read_text() for name in ("wiring.py", "migrations/env.py", "alembic.ini")
    )
    assert len(re.findall(r'^ *(?!#|""")\S', text, re.MULTILINE)) < 50


def test_the_tests_of_the_example_pass() -> None:
    assert "9 passed" in shell("python -m pytest -p pytest_asyncio.plugin -p no:cacheprovider")


def test_the_commands(monkeypatch: pytest.MonkeyPatch) -> None:
    with PostgresServer() as server, ExitStack() as stack:
        url, (port,) = server.dsn.replace("postgresql:", "postgresql+psycopg:"), free_ports(1)
        start, requests = fenced(GUIDE, "sh")
        here = {
            "postgresql+psycopg://localhost/billing": url,
            "$DATABASE_URL": url,
            "--port 8000": f"--port {port}",
        }
        for line in replaced(start, here).splitlines():
            program, *arguments = shlex.split(line)
            if program == "export":
                for assignment in arguments:
                    monkeypatch.setenv(*assignment.split("=", 1))
            elif arguments[-1] == "&":
                process = subprocess.Popen([program, *arguments[:-1]], cwd=BILLING)
                stack.callback(stack.enter_context(process).kill)
            else:
                shell(line)
        until(lambda: shell(f"curl -s localhost:{port}/docs || true"))
        requests = replaced(requests, {"localhost:8000": f"localhost:{port}"})
        assert json.loads(shell(requests))["id"]
        invoices = f"{requests.splitlines()[0]}; curl -s $ada/invoices"
        until(lambda: [each["cents"] for each in json.loads(shell(invoices))] == [900])
        shell("python -m alembic check")


def test_the_feed_resumes_and_lets_uvicorn_stop(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """uvicorn runs without `--timeout-graceful-shutdown`, so only the feed's own end lets it stop."""
    (port,), subscription = free_ports(1), uuid4()
    url, stream = (
        f"http://127.0.0.1:{port}/subscriptions/{subscription}/feed",
        f"subscription-{subscription}",
    )
    with (
        MemoryNode(partitions=2) as node,
        node.blocking_client(timeout_s=60) as client,
        ExitStack() as stack,
    ):
        monkeypatch.setenv("DATABASE_URL", f"sqlite+aiosqlite:///{tmp_path}/billing.db")
        monkeypatch.setenv("ALLSOURCE_NODES", node.address)
        monkeypatch.setenv("ALLSOURCE_SECRET", node.secret)
        command = ["uvicorn", "api:app", "--port", str(port)]
        server = stack.enter_context(
            subprocess.Popen(command, cwd=BILLING, stderr=subprocess.PIPE, text=True)
        )
        stack.callback(server.kill)
        until(lambda: shell(f"curl -s localhost:{port}/docs || true"))
        http = stack.enter_context(httpx.Client(timeout=DEADLINE_S, trust_env=False))
        assert http.get(url, headers={"Last-Event-ID": "nonsense"}).status_code == 400

        def next_message(cursor: str) -> dict[str, str]:
            """Reconnects as a browser does, and leaves the last response open."""
            while True:
                response = stack.enter_context(http.stream("GET", url, headers={"Last-Event-ID": cursor}))
                stack.callback((lines := response.iter_lines()).close)
                for line in lines:
                    if line.startswith("id: "):
                        return dict(each.split(": ", 1) for each in (line, next(lines), next(lines)))

        client.append(stream, [NewEvent.json("Started", 1), NewEvent.json("Changed", 2)])
        first = next_message("")
        second = next_message(first["id"])
        assert [(each["event"], each["data"]) for each in (first, second)] == [
            ("Started", "1"),
            ("Changed", "2"),
        ]
        server.terminate()
        _, log = server.communicate(timeout=DEADLINE_S)
    assert ("Application shutdown complete" in log, "ERROR" in log) == (True, False), log


async def test_a_route_can_return_a_result_as_an_object() -> None:
    async with open_repository("memory://") as store:
        appended = await store.append("order", NewEvent.json("Placed"))
        assert jsonable_encoder(appended)["first_position"] == 1
        assert jsonable_encoder(await store.stream_info("order"))["current_version"] == 1
