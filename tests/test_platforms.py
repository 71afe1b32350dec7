"""The package installs, and its client works, on platforms that cannot run a node (docs/platforms.md)."""

import json
import os
import subprocess
import sys
import tomllib
from collections import namedtuple
from pathlib import Path

import pytest
import zstandard
from packaging.requirements import Requirement

from allsource.cli.control.cluster import write_config
from allsource.storage.model.errors import StorageFault
from allsource.storage.platform import require_rocksdb
from tests.support.server_fixtures import memory_node

pytestmark = pytest.mark.process

PROJECT = tomllib.loads((Path(__file__).parent.parent / "pyproject.toml").read_text())["project"]
NATIVE = {"rocksdict", "lz4", "uvloop", "zlib-ng", "cryptography"}


def installed(requirements, python, system, machine, implementation="CPython"):
    environment = {
        "python_version": python,
        "python_full_version": f"{python}.0",
        "sys_platform": system,
        "platform_machine": machine,
        "platform_python_implementation": implementation,
        "implementation_name": implementation.lower(),
    }
    parsed = map(Requirement, requirements)
    return {one.name for one in parsed if one.marker is None or one.marker.evaluate(environment)}


@pytest.mark.parametrize(
    ("platform", "expected"),
    [
        ("3.14 linux x86_64", NATIVE),
        ("3.14 linux aarch64", NATIVE),
        ("3.14 darwin arm64", NATIVE),
        ("3.14 darwin x86_64", {"rocksdict", "lz4", "uvloop", "zlib-ng"}),
        ("3.15 linux x86_64", {"uvloop", "zlib-ng", "cryptography"}),
        ("3.15 darwin arm64", {"uvloop", "zlib-ng", "cryptography"}),
        ("3.16 linux x86_64", {"cryptography"}),
        ("3.14 win32 AMD64", {"cryptography"}),
        ("3.14 win32 ARM64", {"cryptography"}),
        ("3.14 linux armv7l", {"cryptography"}),
        ("3.14 linux ppc64le", {"cryptography"}),
        ("3.14 linux x86_64 PyPy", {"cryptography"}),
        ("3.14 linux s390x", set()),
        ("3.14 linux riscv64", set()),
        ("3.14 freebsd14 amd64", set()),
    ],
)
def test_native_packages_are_required_only_where_they_have_wheels(platform, expected):
    assert installed(PROJECT["dependencies"], *platform.split()) & NATIVE == expected


def test_the_extra_forces_the_same_packages_on_any_platform():
    extras = PROJECT["optional-dependencies"]
    forced = {one.name: (one.specifier, one.marker) for one in map(Requirement, extras["rocksdb"])}
    defaults = {one.name: (one.specifier, None) for one in map(Requirement, PROJECT["dependencies"])}
    assert forced == {name: defaults[name] for name in ("lz4", "rocksdict")}
    assert "rocksdb" not in Requirement(extras["all"][0]).extras


NO_WHEELS = """
import sys
sys.modules.update(dict.fromkeys(["rocksdict", "lz4", "uvloop", "zlib_ng", "cryptography"]))
"""
NO_POSIX = f"""{NO_WHEELS}
import asyncio, os, signal, socket, time
sys.modules.update(dict.fromkeys(["fcntl", "resource", "termios", "pwd", "grp"]))
import concurrent.futures.thread, logging, random  # these call register_at_fork if fork exists
import shutil
shutil.disk_usage = lambda path, usage=shutil.disk_usage("."): usage  # Windows has it without statvfs
for module, names in [
    (os, "fork register_at_fork chown pread statvfs sysconf O_DIRECTORY O_CLOEXEC"),
    (signal, "SIGHUP SIGKILL SIGSTOP SIGCONT SIGPIPE"),
    (socket, "TCP_USER_TIMEOUT"),
    (time, "CLOCK_BOOTTIME CLOCK_MONOTONIC clock_gettime clock_gettime_ns"),
]:
    for name in names.split():
        delattr(module, name)
asyncio.SelectorEventLoop.add_signal_handler = asyncio.AbstractEventLoop.add_signal_handler
"""
BARE_PYTHON = """
import sys
sys.modules.update(dict.fromkeys("_bz2 _ctypes _curses _dbm _lzma _sqlite3 _uuid _zstd readline".split()))
"""
"""Python as it is built without the headers of its optional libraries."""
ADVICE = "use Python 3.14" if sys.version_info >= (3, 15) else "pip install rocksdict=="
COMMAND = "from allsource.cli import main; main()"
either_platform = pytest.mark.parametrize("platform", [NO_WHEELS, NO_POSIX], ids=["no wheels", "no POSIX"])


@pytest.fixture
def run(tmp_path):
    """Runs Python code on a restricted platform, in `tmp_path`."""

    def run(platform, code, *arguments, status=0, **variables):
        done = subprocess.run(
            [sys.executable, "-c", platform + code, *arguments],
            cwd=tmp_path,
            env={**os.environ, **variables},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=120,
        )
        assert done.returncode == status, done.stderr
        assert "Traceback" not in done.stderr
        return done

    return run


node = memory_node(scope="module", partitions=2)


LIBRARY = """
import asyncio, pathlib, allsource, allsource.eventsourcing, allsource.telemetry, allsource.testing.node
from allsource import BlockingClient, NewEvent, open_repository
from allsource.storage.model.errors import StorageFault

address, secret, stream = sys.argv[1:]

async def main():
    for url in ("memory://", f"allsource://{address}?secret={secret}"):
        async with open_repository(url) as events:
            await events.append_to_stream(stream, [NewEvent.json("Placed", 1)])
            assert [event.json() for event in await events.read_stream(stream)] == [1]
    try:
        async with open_repository(f"rocksdb://{pathlib.Path.cwd()}/events"):
            pass
    except StorageFault as error:
        print(error.message)

asyncio.run(main())
with BlockingClient(address, secret=secret) as client:
    client.append(stream, [NewEvent.json("Paid", 2)], 1)
"""


@either_platform
def test_the_library_works_and_rocksdb_says_what_is_missing(run, node, platform, tmp_path):
    said = run(platform, LIBRARY, node.address, node.secret, tmp_path.name).stdout
    assert (ADVICE if platform is NO_WHEELS else "POSIX") in said
    assert not list(tmp_path.iterdir())


def test_commands_that_connect_to_a_cluster_work(run, node):
    def command(*arguments):
        return run(
            NO_POSIX, COMMAND, *arguments, "--node", node.address, ALLSOURCE_SECRET=node.secret
        ).stdout

    command("append", "order-1", '{"total": 5}')
    assert json.loads(command("read", "order-1", "--json"))["data"] == {"total": 5}
    assert "order-1" in command("streams")
    assert "order-1" in command("tail")
    command("export", "events.jsonl.zst")
    command("import", "events.jsonl.zst", "--new-times")


def test_the_library_needs_no_optional_module_of_python(run, node, tmp_path):
    others = "import allsource.outbox.relay, allsource.testing.working; from allsource import *\n"
    said = run(BARE_PYTHON, others + LIBRARY, node.address, node.secret, tmp_path.name).stdout
    assert "without the module ctypes" in said
    assert not list(tmp_path.iterdir())


def test_commands_need_an_optional_module_of_python_only_to_use_it(run, node, tmp_path):
    row = b'{"stream": "bare-1", "type": "Placed", "data": 7, "timestamp": "2020-01-01T00:00:00Z"}'
    (tmp_path / "rows.jsonl.zst").write_bytes(zstandard.compress(row))
    program = (
        "from allsource.cli.app import cli, run\n"
        "assert not any(run([name, '--help']) for name in cli.list_commands(None))\n"
        "assert run(['import', 'rows.jsonl.zst', '--new-times']) == 0\n"
        "assert run(['export', 'events.jsonl.zst']) == 0\n"
        "assert run(['import', 'rows.jsonl.zst', '--sort']) == 1\n"
    )
    done = run(BARE_PYTHON, program, ALLSOURCE_NODE=node.address, ALLSOURCE_SECRET=node.secret)
    assert "without the module sqlite3" in done.stderr
    with node.blocking_client() as client:
        assert [event.json() for event in client.stream("bare-1")] == [7]


def test_on_a_python_without_a_build_of_rocksdb_the_error_begins_with_the_remedy(monkeypatch):
    monkeypatch.setitem(sys.modules, "rocksdict", None)
    with monkeypatch.context() as patch:
        patch.setattr(sys, "version_info", namedtuple("Version", "major minor")(3, 15))
        with pytest.raises(StorageFault, match=r"^use Python 3\.14"):
            require_rocksdb()


def test_every_command_has_its_help_without_posix(run):
    helps = (
        "from allsource.cli.app import cli, run;"
        " sys.exit(any(run([name, '--help']) for name in cli.list_commands(None)))"
    )
    assert "allsource unsafe-recover" in run(NO_POSIX, helps).stdout


@either_platform
@pytest.mark.parametrize(
    "line",
    [
        "launch",
        "launch cluster.yaml",
        "node cluster.yaml --id n1",
        "verify cluster.yaml --id n1",
        "verify --data-dir .",
        "restore . --into cluster.yaml",
        "unsafe-recover cluster.yaml --id n1",
        "drill kill-node --config cluster.yaml --backend rocksdb",
    ],
)
def test_commands_that_need_rocksdb_say_so_and_create_nothing(run, platform, line, tmp_path):
    config = write_config(tmp_path, ["n1", "n2", "n3"], cluster_name="portable", secret="s" * 32)
    said = run(platform, COMMAND, *line.split(), status=1, TMPDIR=str(tmp_path)).stderr
    assert "rocksdict" in said
    assert (ADVICE if platform is NO_WHEELS else "POSIX") in said
    assert list(tmp_path.iterdir()) == [config]


def test_certificates_say_that_cryptography_is_missing_and_create_nothing(run, tmp_path):
    said = run(NO_WHEELS, COMMAND, "init", "--hosts", "a.test,b.test,c.test", status=1).stderr
    assert "pip install --prefer-binary cryptography" in said
    assert not list(tmp_path.iterdir())


def test_a_memory_node_needs_neither_rocksdict_nor_the_linux_clock(run):
    code = """
import time
del time.CLOCK_BOOTTIME
from allsource import NewEvent
from allsource.testing.node import MemoryNode
with MemoryNode(partitions=1) as node, node.blocking_client() as client:
    client.append("order-1", [NewEvent.json("Placed", 1)], "no_stream")
"""
    run(NO_WHEELS, code)
