"""The manual's ten pages, followed in order: their shop runs, and its code passes pyright."""

import ast
import asyncio
import codeop
import json
import os
import re
import shlex
import shutil
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing
from datetime import timedelta
from importlib.resources import files
from pathlib import Path
from textwrap import indent

import pytest

from allsource.cli.app import run as run_command
from allsource.cli.control.ports import free_ports
from allsource.client import BlockingClient, ConnectionRefused, NewEvent
from allsource.testing.node import MemoryNode
from allsource.worker import running
from tests.examples import README, fenced, page, replaced, run
from tests.support import toolchains
from tests.waiting import DEADLINE_S

PAGES = "".join(map(page, re.findall(r"\]\(([\w/-]+)\.md\)", page("README").split("\n## ")[1])))
REBUILDING = page("guides/rebuilding")
BLOCKS = fenced(PAGES + REBUILDING, "python")
MODULES = {block.split()[1]: block for block in BLOCKS if block.startswith("# ")}
SESSION = "".join(block for block in BLOCKS if not block.startswith("# "))
START, WORK, MOVE, CHECK = fenced(PAGES, "sh")
TOTALS = [("order-0", 7), ("order-1", 42), ("order-2", 3)]
OVERDUE = NewEvent.json("PaymentOverdue", {})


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
def shell(monkeypatch, tmp_path):
    """Runs the lines of a shell block in this process."""
    monkeypatch.setenv("PWD", str(tmp_path))

    def shell(lines):
        for line in lines.splitlines():
            program, *arguments = map(os.path.expandvars, shlex.split(line))
            if program == "export":
                monkeypatch.setenv(*arguments[0].split("=", 1))
                sys.modules.pop("settings", None)
            else:
                assert (program, run_command(arguments)) == ("allsource", 0), line

    return shell


def move_to(address, shell, capsys):
    """Build the shop on its directory, and move it."""
    shell(START)
    asyncio.run(follow(SESSION, capsys))
    shell(replaced(MOVE, {"postgresql://shop@localhost/shop": shlex.quote(address)}))


def query(sql):
    with closing(sqlite3.connect("shop.db", timeout=DEADLINE_S)) as database, database:
        return database.execute(sql).fetchall()


async def follow(session, capsys):
    """Paste the blocks, and compare their output with their comments."""
    names = {}
    capsys.readouterr()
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
        for name in names.keys() & {"blocking", "writer", "reader"}:
            names[name].close()
        await names["client"].close()


def test_the_shop_imports_no_other_package():
    """Except for its web framework and its tests."""
    needed = {}
    for name, source in (MODULES | {"session": SESSION}).items():
        imported = set(re.findall(r"^(?:from|import) (\w+)", source, re.MULTILINE))
        if others := imported - sys.stdlib_module_names - {"allsource", *(Path(n).stem for n in MODULES)}:
            needed[name] = others
    assert needed == {"app.py": {"fastapi"}, "conftest.py": {"pytest"}, "test_shop.py": {"pytest"}}


async def remind_in_the_lifespan():
    app = __import__("app").app
    async with app.router.lifespan_context(app):
        await app.state.client.append("order-2", OVERDUE)
        for group in ("totals", "reminders"):
            await app.state.client.group(group).caught_up(timeout_s=DEADLINE_S)
        assert app.state.workers.problems() == []


def test_the_shop_runs_on_a_directory(shell, capsys):
    shell(START)
    asyncio.run(follow(SESSION, capsys))
    asyncio.run(remind_in_the_lifespan())
    assert capsys.readouterr().out == "please pay order-2\n"
    assert query("SELECT * FROM totals ORDER BY stream") == TOTALS
    shell(CHECK)

    with (
        BlockingClient(os.environ["ALLSOURCE_NODE"]) as client,
        running([__import__("worker").consumers, __import__("totals_v2").totals]),
    ):
        client.group("totals-v2").caught_up(timeout_s=DEADLINE_S)
    finish_the_guide_to_rebuilding(shell)


def finish_the_guide_to_rebuilding(shell):
    _, _, delete_old, rebuild = fenced(REBUILDING, "sh")
    assert query("SELECT stream, paid FROM totals_v2 ORDER BY stream") == TOTALS
    (set_position,) = fenced(REBUILDING, "sql")
    assert query(f"{set_position} RETURNING position") == [(120,)]
    query("UPDATE totals_v2 SET paid = 1")
    shell(delete_old + rebuild)
    assert query("SELECT stream, paid FROM totals_v2 ORDER BY stream") == TOTALS


@pytest.mark.process
def test_the_program_without_asyncio_holds_its_directory_until_sigterm(shell):
    shell(START)
    client = BlockingClient(address := os.environ["ALLSOURCE_NODE"])
    with BlockingClient(address) as earlier:
        earlier.append("order-0", OVERDUE)
    with subprocess.Popen([sys.executable, "main.py"], stdout=subprocess.PIPE, text=True) as program:
        try:
            assert program.stdout.readline() == "please pay order-0\n"
            with pytest.raises(ConnectionRefused, match=str(program.pid)):
                client.open()
        finally:
            program.terminate()
    assert program.returncode == 128 + signal.SIGTERM
    with client:
        assert client.group("reminders").state().lag == 0


@pytest.mark.postgres
@pytest.mark.process
def test_the_shop_moves_to_one_database_and_worker_processes(shell, postgres_server, capsys):
    move_to(postgres_server.dsn, shell, capsys)
    work = shlex.split(replaced(WORK, {"8081": str(free_ports(1)[0])}))
    with (
        BlockingClient(postgres_server.dsn, timeout_s=60) as client,
        subprocess.Popen([sys.executable, "-m", *work], stdout=subprocess.PIPE, text=True) as worker,
    ):
        try:
            client.append("order-2", OVERDUE)
            assert worker.stdout.readline() == "please pay order-2\n"
            client.group("totals").caught_up(timeout_s=DEADLINE_S)
            shell(CHECK)
        finally:
            worker.terminate()
    assert worker.returncode == 0
    assert query("SELECT * FROM totals ORDER BY stream") == TOTALS

    work, gate, *_ = fenced(REBUILDING, "sh")
    with subprocess.Popen([sys.executable, "-m", *shlex.split(work)]) as worker:
        try:
            shell(replaced(gate, {"30m": "120s"}))
            finish_the_guide_to_rebuilding(shell)
        finally:
            worker.terminate()


def test_the_shop_moves_to_a_cluster_with_its_timer_and_its_read_model(shell, monkeypatch, capsys):
    with MemoryNode(partitions=4) as node:
        monkeypatch.setenv("ALLSOURCE_SECRET", node.secret)
        move_to(f"{node.address},{node.address}", shell, capsys)
        shell("""allsource append order-2 '{"amount": 1}' --type OrderPaid""")
        shell(f"export ALLSOURCE_NODE={node.address}")  # `working` accepts only that address
        capsys.readouterr()
        with node.working(__import__("worker").consumers, timeout_s=DEADLINE_S) as app:
            app.advance(timedelta(days=3))
    assert capsys.readouterr().out == "please pay order-2\n"
    assert dict(query("SELECT * FROM totals")) == dict(TOTALS) | {"order-2": 3 + 1}


def test_the_shop_runs_on_a_node_with_the_documented_grants(shell, monkeypatch, capsys):
    shutil.copy(README.parent / "config/three-nodes.yaml", "allsource.yaml")
    (add_user,) = re.findall(
        r"\$ (allsource users add .*?) > shop.token", page("operating/deploy"), re.DOTALL
    )
    shell(add_user.replace("\\\n", ""))
    monkeypatch.setenv("ALLSOURCE_SECRET", capsys.readouterr().out.strip())
    with MemoryNode(users_file=Path("users/three-nodes.yaml").absolute()) as node:
        shell(replaced(START, {"rocksdb://$PWD/events": node.address}))
        asyncio.run(follow(SESSION, capsys))
        with node.working(__import__("worker").consumers, timeout_s=DEADLINE_S) as app:
            app.advance(timedelta(days=3))
    assert capsys.readouterr().out == "please pay order-2\n"


@pytest.mark.process
def test_the_tests_of_the_shop_pass():
    command = [sys.executable, "-m", "pytest", "-q", "-p", "pytest_asyncio.plugin"]
    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "ALLSOURCE_NODE": "memory://"}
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
    Path("mistake.py").write_text("from orders import types\ntypes.to_event(42)\n")
    Path("pyrightconfig.json").write_text(json.dumps({"extraPaths": [str(README.parent / ".typing")]}))
    pyright = files("pyright") / "dist/index.js"  # its Python wrapper may use the network
    command = [toolchains.node(), pyright, "--outputjson", "--pythonpath", sys.executable]
    done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
    found = json.loads(done.stdout)["generalDiagnostics"]
    assert [Path(one["file"]).name for one in found] == ["mistake.py"], done.stdout
