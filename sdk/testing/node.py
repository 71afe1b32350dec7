"""`MemoryNode`: a complete in-memory node inside the test's process."""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING
from uuid import uuid4

import structlog
from structlog.typing import FilteringBoundLogger

from allsource.cli.control.ports import LOOPBACK, free_ports
from allsource.config.schema import AuthSettings, NodeSettings, Settings, StorageSettings
from allsource.storage.concurrency.loop_thread import LoopThread
from allsource.storage.model.arguments import seconds
from allsource.storage.model.errors import AllsourceError
from allsource.storage.platform import require_posix
from allsource.testing.clock import StoreTimers
from allsource.testing.faults import Faults
from allsource.testing.store import StoreForTests

if TYPE_CHECKING:
    from allsource.node.running import RunningNode

_ID = "test"
_DELAY_S_MAX = 60.0
_ATTEMPTS = 10
"""Another process may take a free port before the node binds it."""


class MemoryNode(StoreForTests):
    """A node for tests, which runs inside a `with` block. Its methods are thread-safe.

    `address` (`"host:port"`) and `secret` are the arguments for a `Client`, and `http` is the base URL.
    `users_file` turns on authentication, like `auth.users_file` in a config file.
    """

    def __init__(self, *, partitions: int = 32, users_file: str | Path = "") -> None:
        super().__init__(partitions)
        self.http = ""
        self._users_file = str(users_file)
        self._thread = LoopThread()
        self._node: RunningNode | None = None
        self._faults = Faults()

    def _open(self, stack: ExitStack) -> None:
        require_posix("a node")
        self._thread.start()
        stack.callback(self._thread.stop, self._stop)
        self._thread.wait(self._start())

    # -- faults: each `with` may stand in another one, also of its own kind

    def leave_next_append_unknown(self, *, stored: bool) -> None:
        """Give the next append no response, so that it raises `OutcomeUnknown` at its deadline; use a short
        `timeout_s`. `stored`: whether the append commits. A later call with the same events is handled
        normally. Calling this twice affects the next two appends."""
        self._call(lambda: self._faults.leave_unknown(stored=stored))

    @contextmanager
    def away(self) -> Iterator[None]:
        """Make the node unreachable inside the block: connections close, and new ones are refused. It keeps
        its data. Calls in flight have an unknown outcome."""
        self._thread.wait(self._close_listeners())
        try:
            yield
        finally:
            self._thread.wait(self._open_listeners())

    @contextmanager
    def slow(self, delay_s: float) -> Iterator[None]:
        """Delay the response to every request inside the block by this many seconds."""
        before_s = self._faults.delay_s
        self._call(lambda: setattr(self._faults, "delay_s", seconds("delay_s", delay_s, _DELAY_S_MAX)))
        try:
            yield
        finally:
            self._call(lambda: setattr(self._faults, "delay_s", before_s))

    @contextmanager
    def lagging(self) -> Iterator[None]:
        """Simulate a lagging replica inside the block. Local reads do not see new appends, and raise
        `Unavailable` with the `token` of one. Subscriptions pause. Linearizable reads are not affected."""
        self._call(lambda: self._faults.lag(self._partitions))
        try:
            yield
        finally:
            self._call(self._faults.catch_up)

    # -- in the node's thread

    def _call(self, act: Callable[[], object]) -> None:
        async def acted() -> None:
            act()

        self._thread.wait(acted())

    async def _start(self) -> None:
        from allsource.node.running import start_node  # cannot be imported on Windows

        for attempt in range(1, _ATTEMPTS + 1):
            settings = self._settings()
            try:
                self._node = await start_node(
                    settings, _ID, _log(), wall_clock=self._adjustable_clock.now_us
                )
                break
            except AllsourceError:
                if attempt == _ATTEMPTS:
                    raise
        assert self._node is not None
        part = self._node.parts.participation
        while part.waits_for():  # noqa: ASYNC110 (for some milliseconds: it elects itself)
            await asyncio.sleep(0.001)
        assert part.member is not None
        self._faults.intercept(part.member)

    def _timers(self) -> StoreTimers:
        assert self._node is not None
        member = self._node.parts.participation.member
        assert member is not None
        timers = member.tasks.timers
        return StoreTimers(
            self._node.parts.storage,
            member.replica.commit_index,
            timers.poll,
            lambda: timers.fired,
            lambda: timers.counts().waiting,
        )

    async def _ends(self) -> list[int]:
        assert self._node is not None
        member = self._node.parts.participation.member
        assert member is not None
        pages, commit_index = member.requests.pages, member.replica.commit_index
        return [pages.last_position(each, commit_index(each)) for each in range(self._partitions)]

    def _newest_us(self) -> int:
        member = None if self._node is None else self._node.parts.participation.member
        return 0 if member is None else max(map(member.replica.last_timestamp_us, range(self._partitions)))

    def _settings(self) -> Settings:
        port, http_port = free_ports(2)
        self.address, self.http = f"{LOOPBACK}:{port}", f"http://{LOOPBACK}:{http_port}"
        return Settings(
            cluster_name="test",
            cluster_id=str(uuid4()),
            secret=secrets.token_hex(16),
            client_secret=self.secret,
            partitions=self._partitions,
            replication_factor=1,
            storage=StorageSettings(backend="memory"),
            auth=AuthSettings(self._users_file, "refuse" if self._users_file else "allow"),
            nodes=(NodeSettings(_ID, LOOPBACK, port, http_port, Path("in memory")),),
        )

    async def _stop(self) -> None:
        if self._node is not None:
            await self._node.stop()

    async def _close_listeners(self) -> None:
        assert self._node is not None
        self._away += 1
        if self._away > 1:
            return
        await self._node.parts.server.close()
        await self._node.parts.http.stop()

    async def _open_listeners(self) -> None:
        assert self._node is not None
        self._away -= 1
        if self._away:
            return
        await self._node.parts.server.start()
        await self._node.parts.http.start()


def _log() -> FilteringBoundLogger:
    """Send the node's errors to Python's logging, where pytest shows them for a failed test."""
    log: FilteringBoundLogger = structlog.wrap_logger(
        logging.getLogger("allsource.testing"),
        processors=[structlog.processors.KeyValueRenderer(key_order=["event"])],
        wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR),
    )
    return log
