"""The FastAPI guide: its code is that of examples/billing, its commands run, and its tests pass."""

from __future__ import annotations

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

import pytest

from allsource.cli.control.ports import free_ports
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
