"""What the workloads need of a store, and the processes of its servers."""

import asyncio
import importlib.util
import os
import re
import shutil
import signal
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, Self

from allsource.cli.control.cluster import READY_TIMEOUT_S
from allsource.cli.control.processes import NodeProcess

SERVERS = 3
WORKERS_MAX = 1024
PEER_TOOLS = "run `scripts/peer-tools DIRECTORY`, and source its env.sh"


class Unavailable(Exception):
    """A server or a client library is missing. The message says how to get it."""


class Conflict(Exception):
    """The stream is not at the expected version, so the append stored nothing."""


class System(ABC):
    """Three servers on loopback, and a client of them. A version is 0 for a new stream, and otherwise
    whatever the last append returned."""

    name: str
    description: str
    """The version, the guarantees and the client, in Markdown."""
    unsupported: tuple[str, ...] = ()
    """The workloads that it cannot run."""
    batch_periods = 1
    """How many times the usual duration its batches are measured, so that several of them finish."""
    syncs_on_majority = True
    """Whether an acknowledgement waits for an fsync on a majority of the servers."""
    checks_versions = True
    caveat = ""
    """What a reader must know beside its figures, as one line of plain text."""

    @abstractmethod
    def __init__(self) -> None:
        """Find the server and the client library. Raises `Unavailable`."""

    @abstractmethod
    async def start(self, directory: Path, stack: AsyncExitStack) -> None:
        """Start the servers with their data in `directory`, and connect. Leaving `stack` stops them."""

    def prepare_for(self, writers: int) -> None:  # noqa: B027
        """Choose the client for single appends by this many writers, if there is a choice."""

    @abstractmethod
    async def append(self, worker: int, stream: str, version: int, kind: str, data: bytes) -> int:
        """Append an event if the stream is at `version`, and return its new version. Raises `Conflict`."""

    async def append_labelled(
        self, worker: int, stream: str, version: int, kind: str, data: bytes, label: str
    ) -> int:
        """Like `append`, with a label that a scan returns. A system without labels stores it with the type,
        and does not index it."""
        return await self.append(worker, stream, version, f"{kind}/{label}", data)

    async def append_batch(
        self, worker: int, stream: str, version: int, kinds: Sequence[str], data: Sequence[bytes]
    ) -> int:
        """Like `append`, for many events at once."""
        raise NotImplementedError

    @abstractmethod
    async def read(self, worker: int, stream: str, limit: int) -> Sequence[Any]:
        """The first events of a stream, as the client library returns them."""

    def read_without_quorum(self, worker: int, stream: str, limit: int) -> Awaitable[Sequence[Any]]:
        """Like `read`, which in most systems asks no quorum either."""
        return self.read(worker, stream, limit)

    @abstractmethod
    def data_of(self, event: Any) -> bytes:
        """The data of an event from `read`."""

    @abstractmethod
    def scan(self) -> AsyncIterator[int]:
        """Fetch and decode all events in pages, and yield the length of each page."""

    async def version(self, stream: str) -> int:
        """The current version, for a writer whose append failed during a failover."""
        raise NotImplementedError

    async def kill_leader(self) -> None:
        """Send SIGKILL to a server that leads."""
        raise NotImplementedError


class WarmSystem(System):
    """A system whose servers need minutes to reach their speed, so all rounds and variants share them.
    `start` only gives it empty data."""

    @classmethod
    @abstractmethod
    async def warm_up(
        cls, systems: Sequence[Self], directory: Path, stack: AsyncExitStack, seconds: float
    ) -> None:
        """Start the servers of these variants, and load them for about `seconds`."""


def require_library(module: str, distribution: str) -> None:
    if importlib.util.find_spec(module) is None:
        raise Unavailable(f"its client library is missing: pip install {distribution}")


def find_program(name: str, install: str, *directories: Path) -> Path:
    """A program on the PATH or in `directories`. `install` says how to get it."""
    path = os.pathsep.join([os.environ.get("PATH", os.defpath), *map(str, directories)])
    if found := shutil.which(name, path=path):
        return Path(found)
    raise Unavailable(f"{name} is not on the PATH: {install}")


def version_of(program: Path) -> tuple[int, int]:
    """The major and minor version of a server."""
    text = subprocess.run([program, "--version"], capture_output=True, text=True, check=False).stdout
    if match := re.search(r"(\d+)\.(\d+)", text):
        return int(match[1]), int(match[2])
    raise Unavailable(f"`{program} --version` prints no version: install it again")


class Servers:
    """The child processes of one system. They exit with the stack, or with this process if it is killed."""

    def __init__(
        self, directory: Path, stack: AsyncExitStack, stop: signal.Signals = signal.SIGKILL, user: int = 0
    ) -> None:
        """`stop` is the signal that ends a server and its children. `user` replaces root."""
        self._directory, self._stack, self._stop = directory, stack, stop
        setpriv = find_program("setpriv", "apt install util-linux", Path("/usr/bin"))
        self._prefix = [str(setpriv), f"--pdeathsig={stop.name}"]
        if user:
            self._prefix += [f"--reuid={user}", f"--regid={user}", "--clear-groups"]
        self.processes: dict[str, NodeProcess] = {}

    def start(self, name: str, *command: object) -> NodeProcess:
        process = NodeProcess(name, [*self._prefix, *map(str, command)], output=self._log(name))
        self._stack.callback(self._end, process)
        process.start()
        self.processes[name] = process
        return process

    async def run(self, name: str, *command: object) -> None:
        """Run a program to its end."""
        if await self.start(name, *command).ended(READY_TIMEOUT_S):
            raise RuntimeError(f"{name} failed{self._last_lines()}")
        del self.processes[name]

    async def until[T](
        self, attempt: Callable[[], Awaitable[T]], what: str, timeout_s: float = READY_TIMEOUT_S
    ) -> T:
        """Repeat `attempt` until it returns a true value. Errors are expected while the servers start."""
        deadline, last = time.monotonic() + timeout_s, None
        while time.monotonic() < deadline and all(one.running for one in self.processes.values()):
            try:
                if result := await attempt():
                    return result
            except Exception as error:
                last = error
            finally:
                if (task := asyncio.current_task()) and task.cancelling():
                    raise asyncio.CancelledError  # a driver may have replaced or dropped the cancellation
            await asyncio.sleep(0.05)
        raise RuntimeError(f"gave up waiting for {what}{self._last_lines()}") from last

    def _end(self, process: NodeProcess) -> None:
        # A shell's background job inherits SIGQUIT as ignored, so a server that is starting can miss it.
        while process.running:
            os.killpg(process.pid, self._stop)
            time.sleep(0.05)
        process.reap()

    def _log(self, name: str) -> Path:
        return self._directory / f"{name}.log"

    def _last_lines(self) -> str:
        logs = {name: self._log(name).read_text(errors="replace").splitlines() for name in self.processes}
        return "".join(f"\n  {name}: {line}" for name, lines in logs.items() for line in lines[-3:])
