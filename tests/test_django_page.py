"""The Django guide: its code is that of examples/shop, its commands run, and the shop's tests pass."""

import json
import os
import shlex
import shutil
import socket
import sqlite3
import subprocess
import sys
import textwrap
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from allsource.cli.control.ports import free_ports
from allsource.testing.node import MemoryNode
from tests.examples import README, fenced, page, replaced
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.process

SHOP = README.parent / "examples" / "shop"
GUIDE = page("guides/django")


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.delenv("PGDATABASE", raising=False)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    return shutil.copytree(SHOP, tmp_path / "shop", ignore=shutil.ignore_patterns("*.db"))


def shell(project: Path, script: str) -> str:
    done = subprocess.run(["sh", "-ec", script], cwd=project, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + DEADLINE_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def test_the_code_is_that_of_the_shop() -> None:
    source = "".join(path.read_text() for path in SHOP.rglob("*.py"))
    assert fenced(GUIDE, "python")
    for block in fenced(GUIDE, "python"):
        assert any(textwrap.indent(block, " " * depth) in source for depth in (0, 4)), block


def test_the_tests_of_the_shop_pass(project: Path) -> None:
    assert "6 passed" in shell(project, "python manage.py makemigrations --check; python -m pytest")


def test_the_commands(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (port,) = free_ports(1)
    start, order, rebuild = fenced(GUIDE, "sh")
    migrate, *servers = replaced(start, {"8000": str(port)}).splitlines()
    views = project / "orders" / "views.py"
    views.write_text(replaced(views.read_text(), {"WAIT_S = 2": f"WAIT_S = {DEADLINE_S}"}))
    with MemoryNode(partitions=4) as node, ExitStack() as stack:
        monkeypatch.setenv("ALLSOURCE_NODES", node.address)
        monkeypatch.setenv("ALLSOURCE_SECRET", node.secret)
        shell(project, migrate)
        for line in servers:
            process = subprocess.Popen(shlex.split(line.removesuffix("&")), cwd=project)
            stack.callback(stack.enter_context(process).kill)
        until(lambda: is_listening(port))
        response = json.loads(shell(project, order.replace("8000", str(port))))
        assert response["revenue"] == {"country": "NL", "orders": 1, "ordered_cents": 500, "paid_cents": 0}

        database = stack.enter_context(closing(sqlite3.connect(project / "shop.db", timeout=DEADLINE_S)))
        database.executescript("UPDATE orders_revenue SET orders = 7")
        shell(project, rebuild)
        until(lambda: database.execute("SELECT orders FROM orders_revenue").fetchall() == [(1,)])
