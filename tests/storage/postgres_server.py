"""A real, private and temporary PostgreSQL server for tests.

`find_binaries` says which installation it uses. A server started here has its own directory, listens only
on a Unix socket in it, and does not fsync, because the tests stop processes and never the machine. The
storage tests use the server that `ALLSOURCE_TEST_POSTGRES_DSN` names instead, unless they must stop it.

PostgreSQL refuses to run as root. Under root it runs as `nobody`, who must be able to read the binaries.
"""

import asyncio
import atexit
import copy
import ctypes
import os
import secrets
import shutil
import signal
import stat
import subprocess
import sys
import tempfile
from functools import cache
from pathlib import Path
from time import monotonic, sleep
from urllib.parse import parse_qs, urlsplit

from integration.deploy.tools import unavailable

_LIBC = ctypes.CDLL(None)
DEADLINE_S = 120.0
DSN_VARIABLE = "ALLSOURCE_TEST_POSTGRES_DSN"
BIN_VARIABLE = "ALLSOURCE_TEST_POSTGRES_BIN"
INSTALLED = Path("/opt/allsource-tests/postgresql")  # by scripts/deploy-tools
DEBIAN = Path("/usr/lib/postgresql")
_SETTINGS = {
    "fsync": "off",
    "full_page_writes": "off",
    "listen_addresses": "",
    "max_connections": "120",
    "shared_buffers": "32MB",
    "dynamic_shared_memory_type": "mmap",  # a killed server would leave its segments in /dev/shm
    "deadlock_timeout": "30ms",
    "log_line_prefix": "%m [%p] ",
}
_TEMPLATES: dict[Path, Path] = {}
"""The result of this process's `initdb`, by the directory of the programs."""


class PostgresServer:
    """One server process; `start` it, `stop` it by its pid."""

    def __init__(self, **settings: str) -> None:
        """`settings` override the defaults for tests."""
        self._settings = {**_SETTINGS, **settings}
        self._bin = find_binaries()
        self.directory = _new_directory()
        self._identity = _unprivileged()
        self._process: subprocess.Popen[bytes] | None = None
        self._create_data()

    def _create_data(self) -> None:
        """Copy the result of one `initdb`, which is much cheaper than another. The copy gets its own system
        identifier and statistics, by which a store tells servers apart (`storage.postgres.histories`)."""
        if self._bin not in _TEMPLATES:
            template = _new_directory()
            atexit.register(shutil.rmtree, template, ignore_errors=True)
            options = ("-U", "postgres", "-A", "trust", "-E", "UTF8", "--locale=C", "-N")
            self._run("initdb", "-D", str(template), *options)
            # Each copy makes its own log and statistics.
            for file in (*template.glob("pg_wal/0*"), *template.glob("pg_stat/*")):
                file.unlink()
            _TEMPLATES[self._bin] = template
        subprocess.run(["cp", "-a", _TEMPLATES[self._bin], self.directory / "data"], check=True)
        with (self.directory / "data/global/pg_control").open("r+b") as control:
            control.write(secrets.randbits(63).to_bytes(8, sys.byteorder))  # the first field
        self._run("pg_resetwal", "--force", "data")  # writes the checksum, and a log with that identifier

    @property
    def dsn(self) -> str:
        return f"postgresql://postgres@/postgres?host={self.directory}"

    def start(self) -> None:
        """Start the server and wait until it accepts connections."""
        assert self._process is None
        options = [text for name, value in self._settings.items() for text in ("-c", f"{name}={value}")]
        with (self.directory / "log").open("ab") as log:
            self._process = subprocess.Popen(
                **as_owner(self._bin / "postgres", "-D", "data", "-k", self.directory, *options),
                cwd=self.directory,
                stdout=log,
                stderr=log,
            )
        deadline = monotonic() + DEADLINE_S
        while not self._is_ready():
            assert self._process.poll() is None, self.log()
            assert monotonic() < deadline, self.log()
            sleep(0.01)

    def stop(self, *, gently: bool = True) -> None:
        """Stop the server. `gently` ends the sessions and writes a checkpoint; otherwise it stops as in a
        crash."""
        if self._process is not None:
            self._process.send_signal(signal.SIGINT if gently else signal.SIGQUIT)
            self._process.wait(DEADLINE_S)
            self._process = None

    def restart(self, *, gently: bool = False) -> None:
        self.stop(gently=gently)
        self.start()

    def remove(self) -> None:
        """Stop the server and delete its data."""
        self.stop(gently=False)
        shutil.rmtree(self.directory)

    def __enter__(self) -> PostgresServer:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.remove()

    def standby(self, **settings: str) -> PostgresServer:
        """A physical standby of this server, which is not started yet."""
        standby = copy.copy(self)
        standby._settings, standby._process = {**self._settings, **settings}, None
        standby.directory = _new_directory()
        standby._run("pg_basebackup", "-d", self.dsn, "-D", "data", "-R", "-N", "-c", "fast")
        return standby

    def take_data_of(self, other: PostgresServer) -> None:
        """Crash, and restart at the same address with the data of a stopped server, which is removed."""
        self.stop(gently=False)
        shutil.rmtree(self.directory / "data")
        (other.directory / "data").rename(self.directory / "data")
        other.remove()
        self.start()

    def dump(self, schema: str) -> str:
        """A script for `psql` that replaces the schema with its current contents."""
        return f"DROP SCHEMA {schema} CASCADE;\n" + self._run("pg_dump", "-n", schema, self.dsn)

    def psql(self, script: str) -> str:
        """Run a script as an administrator would, and return the rows that it prints."""
        return self._run("psql", "-XAtq", "-v", "ON_ERROR_STOP=1", self.dsn, stdin=script)

    def log(self) -> str:
        """The server's log."""
        return (self.directory / "log").read_text(errors="replace")

    def _is_ready(self) -> bool:
        try:
            lines = (self.directory / "data" / "postmaster.pid").read_text().splitlines()
        except FileNotFoundError:
            return False
        assert self._process is not None
        return len(lines) >= 8 and lines[0] == str(self._process.pid) and lines[7].strip() == "ready"

    def _run(self, program: str, *arguments: str, stdin: str = "") -> str:
        done = subprocess.run(
            **as_owner(self._bin / program, *arguments),
            cwd=self.directory,
            input=stdin,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout


class LossyProxy:
    """A Unix socket proxy that can lose a response: the server executes the request, and then the
    connection closes."""

    def __init__(self, url: str) -> None:
        self._url = url
        (host,) = parse_qs(urlsplit(url).query)["host"]
        self._server_path = f"{host}/.s.PGSQL.5432"
        self._directory = tempfile.mkdtemp(prefix="allsource-proxy-")
        self._host = host
        self._marker: bytes | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def url(self) -> str:
        return self._url.replace(self._host, self._directory)

    def swallow_answer_to(self, marker: bytes) -> None:
        """Drop the response to the next request that contains these bytes, and close the connection."""
        self._marker = marker

    async def __aenter__(self) -> LossyProxy:
        self._listener = await asyncio.start_unix_server(self._serve, f"{self._directory}/.s.PGSQL.5432")
        return self

    async def __aexit__(self, *error: object) -> None:
        self._listener.close()
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        shutil.rmtree(self._directory)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        up_reader, up_writer = await asyncio.open_unix_connection(self._server_path)
        answer = asyncio.create_task(self._copy(up_reader, writer))
        try:
            while data := await reader.read(1 << 16):
                lossy = self._marker is not None and self._marker in data
                if lossy:
                    self._marker = None
                    answer.cancel()
                    await asyncio.wait([answer])
                up_writer.write(data)
                if lossy:
                    assert await up_reader.read(1 << 16), "the server was to carry it out"
                    break
        finally:
            answer.cancel()
            for one in (writer, up_writer):
                one.close()
            self._tasks.discard(task)

    @staticmethod
    async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(1 << 16):
            writer.write(data)
        writer.close()


def _new_directory() -> Path:
    """Not pytest's tmp_path: other users cannot access it, and a socket's path must be short."""
    directory = Path(tempfile.mkdtemp(prefix="allsource-pg-"))
    if identity := _unprivileged():
        os.chown(directory, identity["user"], identity["group"])
    return directory


def as_owner(*command: str | Path) -> dict:
    """The arguments of `Popen` for a program that runs as the server's user, and ends with the test run.

    Without `setpriv`, `subprocess` must fork the large test process, which then has a page fault for each
    page that it writes to.
    """
    identity = _unprivileged()
    if not _has_setpriv():
        return {"args": command, "preexec_fn": _die_with_parent, **identity}
    user = "--reuid={user} --regid={group} --clear-groups".format(**identity).split() if identity else []
    return {"args": ["setpriv", *user, "--pdeathsig=QUIT", *command]}


@cache
def _has_setpriv() -> bool:
    """BusyBox and old versions of util-linux lack the option."""
    return subprocess.getstatusoutput("setpriv --pdeathsig=QUIT true")[0] == 0


def _die_with_parent() -> None:
    """Make the server exit if the test run is killed (prctl's PR_SET_PDEATHSIG)."""
    if sys.platform == "linux":
        _LIBC.prctl(1, signal.SIGQUIT)


def find_binaries() -> Path:
    """The directory with PostgreSQL's programs. Without one, the test is skipped, or fails in CI.

    `ALLSOURCE_TEST_POSTGRES_BIN` names the directory. Otherwise it is the first usable one among that of
    `scripts/deploy-tools`, that of the `postgres` on the PATH, and Debian's, of which the newest is first.
    """
    if named := os.environ.get(BIN_VARIABLE):
        binaries = Path(named).resolve()
        if problem := _problem_with(binaries):
            raise ValueError(f"{BIN_VARIABLE} cannot be used: {problem}")
        return binaries
    on_path = shutil.which("postgres")
    candidates = [
        *_newest_first(INSTALLED),
        *([Path(on_path).resolve().parent] if on_path else []),
        *_newest_first(DEBIAN),
    ]
    problems = []
    for binaries in candidates:
        if not (problem := _problem_with(binaries)):
            return binaries
        problems.append(f" ({problem})")
    return unavailable(f"needs a PostgreSQL server: install one, or set {BIN_VARIABLE}{''.join(problems)}")


def _newest_first(versions: Path) -> list[Path]:
    """The programs' directories in a folder that has an installation for each major version."""
    found = [path for path in versions.glob("*/bin") if path.parent.name.isdigit()]
    return sorted(found, key=lambda path: int(path.parent.name), reverse=True)


def _problem_with(binaries: Path) -> str | None:
    for program in ("postgres", "initdb", "psql"):
        if not (binaries / program).exists():
            return f"{binaries} has no {program}"
    if _unprivileged():
        for directory in (binaries, *binaries.parents):
            if not directory.stat().st_mode & stat.S_IXOTH:
                return f"the server runs as nobody, who cannot enter {directory}"
    return None


def _unprivileged() -> dict:
    if os.geteuid() != 0:
        return {}
    return {"user": 65534, "group": 65534, "extra_groups": []}
