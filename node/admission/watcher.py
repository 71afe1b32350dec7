"""Holds a node's current users, and reloads the users file when it changes.

An invalid or empty file is logged once, and the previous users stay in effect. After a reload, the
`on_change` callbacks let both APIs close the connections whose credential or grants were revoked.
"""

import asyncio
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from allsource.config.document import ConfigFault
from allsource.node.admission.file import read_users
from allsource.node.admission.users import User, Users, changes
from allsource.node.observe.audit import Audit
from allsource.storage.concurrency.event_loop import keep_running
from allsource.storage.concurrency.threads import start_thread

POLL_S = 1.0
"""How often the node checks the file for changes."""
SETTLE_S = 0.05
"""A file that stays unchanged this long after a read was not read in the middle of a write."""


class _Stamp(NamedTuple):
    """File metadata that changes when the file is modified or replaced."""

    inode: int
    changed_ns: int
    """The ctime also covers owner and mode: an unreadable file may have become readable."""
    size: int

    @classmethod
    def of(cls, path: Path) -> _Stamp | None:
        """None if there is no such file."""
        try:
            stat = path.stat()
        except OSError:
            return None
        return cls(stat.st_ino, stat.st_ctime_ns, stat.st_size)


_UNREAD = _Stamp(0, 0, 0)


class UsersWatcher:
    """The current users; also the `KnownUsers` for handshakes.

    The constructor reads the file and raises `ConfigFault` if it is invalid, because a node must not serve
    without knowing its users.
    """

    def __init__(
        self, path: Path, audit: Audit, on_failure: Callable[[str], object] = lambda reason: None
    ) -> None:
        self._path = path
        self._audit = audit
        self._seen = _Stamp.of(path)
        self.now = read_users(path)
        self.on_change: list[Callable[[Users, Users], None]] = []
        """Called with the old and the new users after each reload."""
        self._on_failure = on_failure
        """Called after each reload that has failed."""
        self.has_failed_reload = False
        """Whether the latest reload has failed, so that earlier users are in effect."""
        self._reload_requested = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start polling the file."""
        polling = keep_running(self._poll_forever, "watching the users file")
        self._task = asyncio.get_running_loop().create_task(polling, name="users")

    async def stop(self) -> None:
        """Stop polling."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait((self._task,))

    def reload_now(self) -> None:
        """Reload the file now, changed or not, so that the log reports the result."""
        self._reload_requested.set()

    def named(self, name: str) -> User | None:
        """The current entry of the user with this name."""
        return self.now.named(name)

    def digests_of(self, user: str) -> Sequence[str]:
        return self.now.digests_of(user)

    def is_certified(self, user: str) -> bool:
        return self.now.is_certified(user)

    async def _poll_forever(self) -> None:
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(POLL_S):
                    await self._reload_requested.wait()
            if self._reload_requested.is_set():
                self._reload_requested.clear()
                self._seen = _UNREAD
            try:
                after = await self._read_in_thread()
            except (ConfigFault, RuntimeError) as fault:  # or no thread could be started; keep polling
                self.has_failed_reload = True
                self._on_failure(str(fault))
                self._audit.acted(
                    "", "", "reload users", "faulty: they stay as they were", fault=str(fault)
                )
            else:
                if after is not None:
                    self._apply(after)

    async def _read_in_thread(self) -> Users | None:
        """Parsing many users is slow. The thread is not an executor's, because the process would wait for
        that at its exit, and a named pipe blocks until it has a writer."""
        if await asyncio.to_thread(_Stamp.of, self._path) == self._seen:
            return None
        outcome: Future[Users | None] = Future()
        outcome.set_running_or_notify_cancel()

        def read() -> None:
            try:
                outcome.set_result(self._read_if_changed())
            except Exception as error:
                outcome.set_exception(error)

        start_thread(read, "users")
        return await asyncio.wrap_future(outcome)

    def _read_if_changed(self) -> Users | None:
        """The users if the file has changed since the last read, else None. Raises `ConfigFault`."""
        stamp = _Stamp.of(self._path)
        if stamp == self._seen:
            return None
        outcome: Users | ConfigFault
        try:
            outcome = read_users(self._path, needs_content=bool(self.now or self.now.namespaces))
            _ = outcome.digest  # computed here, and not on the event loop
        except ConfigFault as fault:
            outcome = fault
        time.sleep(SETTLE_S)
        if _Stamp.of(self._path) != stamp:
            return None  # it is being written; the next poll reads it
        self._seen = stamp
        if isinstance(outcome, ConfigFault):
            raise outcome
        return outcome

    def _apply(self, after: Users) -> None:
        before, self.now = self.now, after
        self.has_failed_reload = False
        self._audit.acted("", "", "reload users", "done", users=changes(before, after) or "as before")
        for callback in self.on_change:
            callback(before, after)
