"""Starts, monitors, restarts and gracefully stops the nodes of a config file.

Each child has one task, which starts it, forwards its output and records its exit. With `restart`, the task
starts it again with exponential backoff, until it has failed `FAILURES_MAX` times in a row: an error such
as a port in use or a corrupt directory will not go away. A child whose exit status calls for an operator is
never restarted. The supervisor reports to an `Observer` and prints nothing itself.
"""

import asyncio
import contextlib
import re
import time
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from allsource.cli.control.processes import NodeProcess, kill_all, stop_all, until
from allsource.cli.control.status import ClusterStatus
from allsource.cli.launch.overview import ChildState
from allsource.node.replica.exit import EXIT_LEFT, NOT_AGAIN
from allsource.storage.model.backoff import backoff_s

STOP_GRACE_S = 15.0
"""A stopping node transfers its leaderships first. It is killed if that takes longer than this."""

_BACKOFF_FIRST_S, _BACKOFF_MAX_S = 0.5, 10.0
_STABLE_AFTER_S = 30.0
"""A child that ran this long restarts with the backoff reset."""
FAILURES_MAX = 5
"""How many quick error exits in a row make the supervisor give up. The delays between them total 7.5 s,
enough for an earlier process to free a port. Being killed does not count as a failure."""

_LINE_BYTES_MAX = 64 * 1024
_WARNING = re.compile(r'\[(warning|error|critical)\s*\]|"level":\s*"(warning|error|critical)"')


@dataclass(slots=True)
class Child:
    """The supervisor's record of one node."""

    node: NodeProcess
    address: str = ""
    http_url: str = ""
    data_dir: Path | None = None
    """Its data directory, if the backend uses one."""
    state: ChildState = ChildState.STARTING
    starts: int = 0
    failures: int = 0
    """How many times in a row it has exited with an error soon after starting."""
    ended_as_before: bool = False
    """Whether its last exit had the same status and message as the one before."""
    _ending: tuple[int | None, str] | None = None
    was_live: bool = False
    """Whether it has ever responded."""
    exit_status: int | None = None
    last_words: str = ""
    """Its last output line."""
    last_warning: str = ""
    """Its last logged warning or error. After an exit: its last line, or the signal that killed it."""
    warned_at: float = 0.0
    """When that was recorded, in seconds of the monotonic clock."""
    status: ClusterStatus | None = None
    """The status reported by the node at this address, whoever started it; None without a response."""
    is_ready: bool = False
    """Whether that node reports that it is ready."""
    refusal: str = ""
    """The error code with which the node refuses to report its status."""

    @property
    def id(self) -> str:
        return self.node.node_id

    @property
    def is_up(self) -> bool:
        """Whether its process exists."""
        return self.node.running

    @property
    def is_by_hand(self) -> bool:
        """Whether a process other than our child serves at this address."""
        return self.status is not None and self.status.pid != self.node.pid

    @property
    def serves(self) -> bool:
        """Whether our child has reported that it is ready."""
        return self.state is ChildState.READY

    @property
    def has_left(self) -> bool:
        """Whether it was removed from the cluster."""
        return self.exit_status == EXIT_LEFT

    @property
    def is_given_up(self) -> bool:
        """Whether it must not be restarted: it has failed too often, or needs an operator."""
        return self.failures >= FAILURES_MAX or self.exit_status in NOT_AGAIN

    def seen(self, *, is_ready: bool, status: ClusterStatus | None) -> None:
        """Record the latest response from this address, if any."""
        self.is_ready, self.status = is_ready, status
        if not self.is_up:
            return
        if status is not None and not self.is_by_hand:
            self.was_live = True
            self.state = ChildState.READY if is_ready else ChildState.RUNNING
        elif self.state is ChildState.READY:
            self.state = ChildState.RUNNING

    def has_ended(self, lived_s: float) -> None:
        """Record an exit after running for `lived_s` seconds."""
        ending = (self.exit_status, self.last_words)
        self.ended_as_before = ending == self._ending
        self._ending = ending
        failed = (self.exit_status or 0) > 0 and lived_s < _STABLE_AFTER_S
        self.failures = self.failures + 1 if failed else 0


class Observer(Protocol):
    """Receives the supervisor's notifications."""

    def started(self, child: Child) -> None: ...

    def said(self, child: Child, line: str) -> None: ...

    def ended(self, child: Child, again_in_s: float | None) -> None:
        """`again_in_s`: the delay before the restart; None if there is no restart."""

    def stopping(self) -> None: ...


class Display(Observer, Protocol):
    """Also receives what `launch` learns from the nodes."""

    def ready(self, seconds: float, nodes: Sequence[str]) -> None:
        """All launched nodes that are cluster members are ready."""

    def advise(self, line: str) -> None:
        """Show a suggestion to the user."""


class Supervisor:
    """Runs the children until `stop` is called, usually by a signal handler."""

    def __init__(
        self,
        children: Sequence[Child],
        display: Observer,
        *,
        restart: bool,
        gives_up: Callable[[Child], bool] = lambda child: child.is_given_up,
    ) -> None:
        """`gives_up` decides whether a child that has exited stays down despite `restart`."""
        self._gives_up = gives_up
        self.children = list(children)
        self._display = display
        self._restart = restart
        self._stop = asyncio.Event()

    def stop(self) -> None:
        """Stop all children gracefully. A second call kills them."""
        if self._stop.is_set():
            for child in self.children:
                child.node.kill()
        self._stop.set()

    def stop_gracefully(self) -> None:
        """Like `stop`, but a second call changes nothing."""
        self._stop.set()

    async def run(self) -> int:
        """Run until `stop` is called or no child is left. Returns the exit status of `launch`."""
        running = [asyncio.create_task(self._supervise(child)) for child in self.children]
        stopped = asyncio.create_task(self._stop.wait())
        try:
            await self._until_over(running, stopped)
            asked = self._stop.is_set()
            if asked:
                self._display.stopping()
            self._stop.set()
            await stop_all([child.node for child in self.children], STOP_GRACE_S)
            await asyncio.gather(*running)
            return 0 if asked else 1
        finally:
            stopped.cancel()
            kill_all([child.node for child in self.children])

    async def _until_over(self, tasks: list[asyncio.Task[None]], stopped: asyncio.Task[bool]) -> None:
        """Wait until `stop` is called or all children have exited permanently."""
        running = set(tasks)
        while running and not stopped.done():
            waiting: set[asyncio.Task[Any]] = {stopped, *running}
            done, _ = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            running -= done
            for task in done:
                task.result()

    async def _supervise(self, child: Child) -> None:
        exits = 0
        while not self._stop.is_set():
            begun = time.monotonic()
            await self._run_once(child)
            if self._stop.is_set():
                return
            lived_s = time.monotonic() - begun
            child.has_ended(lived_s)
            exits = 1 if lived_s > _STABLE_AFTER_S else exits + 1
            delay_s = backoff_s(exits, _BACKOFF_FIRST_S, _BACKOFF_MAX_S)
            status = child.exit_status or 0
            # A killed process could not report a reason, so its last line is unrelated.
            self._record_warning(child, child.last_words if status >= 0 else f"killed by signal {-status}")
            again = self._restart and not self._gives_up(child)
            self._display.ended(child, delay_s if again else None)
            if not again:
                return
            child.state = ChildState.WAITING
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._stop.wait(), delay_s)

    async def _run_once(self, child: Child) -> None:
        """Run a child once, from start to exit."""
        child.node.start()
        child.starts += 1
        child.state, child.exit_status, child.status = ChildState.STARTING, None, None
        self._display.started(child)
        async for line in _lines(child.node):
            child.last_words = line
            if _WARNING.search(line):
                self._record_warning(child, line)
            self._display.said(child, line)
        await until(lambda: not child.is_up, STOP_GRACE_S, f"{child.id} to end")  # its output is closed
        child.exit_status, child.state, child.status = child.node.exit_status, ChildState.ENDED, None

    @staticmethod
    def _record_warning(child: Child, what: str) -> None:
        child.last_warning, child.warned_at = what, time.monotonic()


async def _lines(node: NodeProcess) -> AsyncIterator[str]:
    """Yield the process's output lines until it exits. An overlong line is split."""
    loop = asyncio.get_running_loop()
    reader = asyncio.StreamReader(limit=_LINE_BYTES_MAX)
    transport, _ = await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), node.output)
    try:
        while True:
            try:
                raw = await reader.readuntil(b"\n")
            except asyncio.LimitOverrunError as error:
                raw = await reader.readexactly(max(1, error.consumed))
            except asyncio.IncompleteReadError as error:
                raw = error.partial
                if not raw:
                    return
            if line := raw.decode(errors="replace").rstrip():
                yield line
    finally:
        transport.close()
