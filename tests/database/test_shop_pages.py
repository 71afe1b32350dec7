"""The manual's ten pages, followed in order: their shop runs, and its code passes pyright."""

import ast
import asyncio
import codeop
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from datetime import timedelta
from importlib.resources import files
from pathlib import Path
from textwrap import indent

import pytest

from allsource.cli.app import run as run_command
from allsource.cli.control.ports import free_ports
from allsource.client import BlockingClient, NewEvent
from allsource.testing.node import MemoryNode
from tests.examples import README, fenced, page, replaced, run
from tests.support import toolchains
from tests.waiting import DEADLINE_S

PAGES = "".join(map(page, re.findall(r"\]\(([\w/-]+)\.md\)", page("README").split("\n## ")[1])))
REBUILDING = page("guides/rebuilding")
BLOCKS = fenced(PAGES + REBUILDING, "python")
MODULES = {block.split()[1]: block for block in BLOCKS if block.startswith("# ")}
SESSION = "".join(block for block in BLOCKS if not block.startswith("# "))
(CLUSTER_SETTINGS,) = fenced(page("operating/deploy"), "python")


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    for name, source in MODULES.items():
        (tmp_path / name).write_text(source)
        monkeypatch.delitem(sys.modules, Path(name).stem, raising=False)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield
    for name in MODULES:
        sys.modules.pop(Path(name).stem, None)


@pytest.fixture
def database(postgres_server, monkeypatch):
    postgres_server.psql("CREATE DATABASE manual")
    url = replaced(postgres_server.dsn, {"/postgres?": "/manual?"})
    monkeypatch.setenv("DATABASE_URL", url)
    yield url
    postgres_server.psql("DROP DATABASE manual WITH (FORCE)")


async def follow(session, capsys):
    """Paste the blocks, and compare their output with their comments."""
    names = {}
    try:
        await run(replaced(session, {"timeout_s=10": "timeout_s=60"}), names)
        assert capsys.readouterr().out.splitlines() == re.findall(r"print\(.*\)  # (.*)", session)
        client = names["client"]
        assert [timer.stream async for timer in client.scan_timers(prefix="order-")] == ["order-2"]
        await names["register"](client, "8", "ada@example.com")
        for other in ("9", "{9}", "a{}b", "}{"):
            with pytest.raises(ValueError, match="taken"):
                await names["register"](client, other, "Ada@example.com")
    finally:
        if "blocking" in names:
            names["blocking"].close()
        await names["client"].close()


@pytest.mark.postgres
@pytest.mark.process
def test_the_shop_runs_on_one_database(database, postgres_server, capsys):
    asyncio.run(follow(SESSION, capsys))
    here = {"$DATABASE_URL": database, "8081": str(free_ports(1)[0])}
    read, status, work, check = map(shlex.split, replaced("".join(fenced(PAGES, "sh")), here).splitlines())
    with (
        BlockingClient(database, timeout_s=60) as client,
        subprocess.Popen([sys.executable, "-m", *work], stdout=subprocess.PIPE, text=True) as worker,
    ):
        try:
            client.append("order-2", NewEvent.json("PaymentOverdue", {}))
            assert worker.stdout.readline() == "please pay order-2\n"
            client.group("totals").caught_up(timeout_s=DEADLINE_S)
            assert [run_command(command[1:]) for command in (read, status, check)] == [0, 0, 0]
        finally:
            worker.terminate()
    assert worker.returncode == 0

    def query(sql):
        return postgres_server.psql(f"\\connect manual\n{sql}").split()

    assert query("SELECT * FROM totals ORDER BY stream") == ["order-0|7", "order-1|42", "order-2|3"]
    (set_position,) = fenced(REBUILDING, "sql")
    assert query(f"{set_position} RETURNING position") == ["120"]
    follow_the_guide_to_rebuilding(database, query)


def follow_the_guide_to_rebuilding(database, query):
    commands = replaced("".join(fenced(REBUILDING, "sh")), {"$DATABASE_URL": database, "30m": "120s"})
    work, gate, delete_old, rebuild = map(shlex.split, commands.splitlines())
    query(__import__("totals_v2").SCHEMA)
    with subprocess.Popen([sys.executable, "-m", *work]) as worker:
        try:
            assert run_command(gate[1:]) == 0
            built = query("SELECT stream, paid FROM totals_v2 ORDER BY stream")
            assert built == query("SELECT * FROM totals ORDER BY stream")
            query("UPDATE totals_v2 SET paid = 1")
            assert [run_command(command[1:]) for command in (delete_old, rebuild)] == [0, 0]
        finally:
            worker.terminate()
    assert query("SELECT stream, paid FROM totals_v2 ORDER BY stream") == built


@pytest.mark.postgres
def test_the_shop_runs_on_a_node_with_the_documented_grants(database, monkeypatch, capsys):
    shutil.copy(README.parent / "config/three-nodes.yaml", "allsource.yaml")
    (add_user,) = re.findall(
        r"\$ allsource (users add .*?) > shop.token", page("operating/deploy"), re.DOTALL
    )
    assert run_command(shlex.split(add_user.replace("\\\n", ""))) == 0
    token = capsys.readouterr().out.strip()
    Path("settings.py").write_text(replaced(CLUSTER_SETTINGS, {'tls_context("nodes-ca.pem")': "None"}))
    with MemoryNode(users_file=Path("users/three-nodes.yaml").absolute()) as node:
        monkeypatch.setenv("SHOP_NODES", node.address)
        monkeypatch.setenv("ALLSOURCE_SECRET", token)
        on_the_node = {'Client(os.environ["DATABASE_URL"])': f"Client({node.address!r}, secret={token!r})"}
        asyncio.run(follow(replaced(SESSION, on_the_node), capsys))
        with node.working(__import__("worker").consumers, timeout_s=DEADLINE_S) as app:
            app.advance(timedelta(days=3))
    assert capsys.readouterr().out == "please pay order-2\n"


@pytest.mark.postgres
@pytest.mark.process
def test_the_tests_of_the_shop_pass(database):
    command = [sys.executable, "-m", "pytest", "-q", "-p", "pytest_asyncio.plugin"]
    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "TEST_DATABASE_URL": database}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "2 passed" in done.stdout


def test_the_blocks_can_be_pasted_line_by_line():
    """Python's basic console ends a compound statement at its first blank line."""
    console = codeop.CommandCompiler()
    console.compiler.flags |= ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
    pending = []
    for line in SESSION.split("\n"):
        pending.append(line)
        if console("\n".join(pending)):
            pending.clear()
    assert not pending


@pytest.mark.tooling
def test_pyright_accepts_every_block():
    """A file with a mistake shows that pyright knows our types."""
    Path("session.py").write_text(f"async def session():\n{indent(SESSION, '    ')}")
    Path("cluster_settings.py").write_text(CLUSTER_SETTINGS)
    Path("mistake.py").write_text("from orders import types\ntypes.to_event(42)\n")
    Path("pyrightconfig.json").write_text(json.dumps({"extraPaths": [str(README.parent / ".typing")]}))
    pyright = files("pyright") / "dist/index.js"  # its Python wrapper may use the network
    command = [toolchains.node(), pyright, "--outputjson", "--pythonpath", sys.executable]
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
    found = json.loads(done.stdout)["generalDiagnostics"]
    assert [Path(one["file"]).name for one in found] == ["mistake.py"], done.stdout
