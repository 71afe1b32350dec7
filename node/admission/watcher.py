"""Holds a node's current users, and reloads the users file when it changes.

An invalid or empty file is logged once, and the previous users stay in effect. After a change, the
`on_change` callbacks let both APIs close the connections whose credential or grants were revoked or have
expired. The file's users apply as they are, unless the watcher is told to `follow` the cluster's.
"""

import asyncio
import errno
import stat
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from allsource.config.document import ConfigFault
from allsource.node.admission.file import UsersFile, read_users_file
from allsource.node.admission.users import User, Users, changes
from allsource.node.observe.audit import Audit
from allsource.node.observe.token_watch import UNCONFIRMED
from allsource.storage.concurrency.event_loop import keep_running
from allsource.storage.concurrency.threads import start_thread
from allsource.storage.files.atomic import NewFile, put
from allsource.storage.model.errors import NoOwner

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
            found = path.stat()
        except OSError:
            return None
        return cls(found.st_ino, found.st_ctime_ns, found.st_size)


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
        self._seen = self._loaded = _Stamp.of(path)
        """The file as the thread has read it, and as the event loop has it."""
        self.file = read_users_file(path)
        """The newest valid content of the file."""
        self._declared = self.file.users
        self.now = self._declared.unexpired(_now_us())
        self._is_confirmed: Callable[[], bool] = lambda: True
        self._on_file: Callable[[], None] = lambda: self.use(self.file.users)
        self._is_unreported = False
        self.has_ignored_entries = False
        """Whether the cluster has ignored a part of the last file that somebody gave this node."""
        self.on_change: list[Callable[[Users, Users], None]] = []
        """Called with the old and the new users after each change."""
        self._on_failure = on_failure
        """Called after each reload that has failed."""
        self._is_invalid, self._merge_fault = False, ""
        self._reload_requested = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []

    def follow(self, users: Users, on_file: Callable[[], None], is_confirmed: Callable[[], bool]) -> None:
        """Begin with these users. `on_file` follows each reload, and must lead to a call of `use`."""
        self._declared, self.now = users, users.unexpired(_now_us())
        self._on_file, self._is_confirmed = on_file, is_confirmed

    @property
    def has_failed_reload(self) -> bool:
        """Whether the latest reload has failed, so that earlier users are in effect."""
        return self._is_invalid or bool(self._merge_fault)

    def start(self) -> None:
        """Start polling the file and the tokens' ends."""
        self._tasks = [
            asyncio.create_task(keep_running(self._poll_forever, "watching the users file"), name="users"),
            asyncio.create_task(keep_running(self._expire_forever, "expiring tokens"), name="tokens"),
        ]

    async def stop(self) -> None:
        """Stop polling."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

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

    def is_confirmed(self) -> bool:
        return self._is_confirmed()

    def check_confirmed(self) -> None:
        """Raise `NoOwner`, after which a client tries another node, unless the users are current."""
        if not self._is_confirmed():
            raise NoOwner(f"{UNCONFIRMED}. Use another node; an operator can use the config file's secrets")

    def use(self, users: Users, fault: str = "") -> None:
        """Accept these users from now on. `fault` is why they lack the change of the file."""
        if fault and (fault != self._merge_fault or self._is_unreported):
            self._fail(fault)
        difference = "" if users is self._declared else changes(self._declared, users)
        if difference or (self._is_unreported and not fault):
            self._audit.acted("", "", "reload users", "done", users=difference or "as before")
        self._merge_fault, self._is_unreported = fault, False
        if difference:
            self._declared = users
            self._apply()

    async def is_file_current(self) -> bool:
        """Whether the file has not changed since it was read."""
        return await asyncio.to_thread(_Stamp.of, self._path) == self._loaded

    async def until_file_is_current(self) -> None:
        """Reload the file if it has changed, and wait for that."""
        if not await self.is_file_current():
            self.reload_now()
            while not await self.is_file_current():  # noqa: ASYNC110 (it may change again)
                await asyncio.sleep(SETTLE_S)

    async def replace_file(self, old: str, new: str) -> bool:
        """Replace the file if it still has the `old` text, and is writable. Returns whether it has."""
        seen = self._loaded

        def check() -> None:
            if _Stamp.of(self._path) != seen:
                raise OSError(errno.ESTALE, "the file has changed")

        def write() -> bool:
            mode = self._path.stat().st_mode
            if is_writable := stat.S_ISREG(mode) and bool(mode & stat.S_IWUSR):
                put(NewFile(self._path.resolve(), new.encode(), stat.S_IMODE(mode)), check=check)
            return is_writable

        with suppress(OSError):
            if self.file.text == old and not self._is_invalid and await asyncio.to_thread(write):
                self.reload_now()
                return True
        return False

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
                self._is_invalid = True
                self._fail(str(fault))
            else:
                if after is not None:
                    self.file, self._is_invalid, self._is_unreported = after, False, True
                    self._on_file()
            self._loaded = self._seen

    async def _expire_forever(self) -> None:
        """A task of its own, because reading the file can block."""
        while True:
            await asyncio.sleep(POLL_S)
            if self.now.expiries and self.now.expiries[0][0] <= _now_us():
                self._apply()

    def _fail(self, fault: str) -> None:
        self._on_failure(fault)
        self._audit.acted("", "", "reload users", "faulty: they stay as they were", fault=fault)

    async def _read_in_thread(self) -> UsersFile | None:
        """Parsing many users is slow. The thread is not an executor's, because the process would wait for
        that at its exit, and a named pipe blocks until it has a writer."""
        if await asyncio.to_thread(_Stamp.of, self._path) == self._seen:
            return None
        outcome: Future[UsersFile | None] = Future()
        outcome.set_running_or_notify_cancel()

        def read() -> None:
            try:
                outcome.set_result(self._read_if_changed())
            except Exception as error:
                outcome.set_exception(error)

        start_thread(read, "users")
        return await asyncio.wrap_future(outcome)

    def _read_if_changed(self) -> UsersFile | None:
        """The file if it has changed since the last read, else None. Raises `ConfigFault`."""
        stamp, known = _Stamp.of(self._path), self.file.users
        if stamp == self._seen:
            return None
        outcome: UsersFile | ConfigFault
        try:
            outcome = read_users_file(self._path, needs_content=bool(known or known.namespaces))
            _ = outcome.users.digest  # computed here, and not on the event loop
        except ConfigFault as fault:
            outcome = fault
        time.sleep(SETTLE_S)
        if _Stamp.of(self._path) != stamp:
            return None  # it is being written; the next poll reads it
        self._seen = stamp
        if isinstance(outcome, ConfigFault):
            raise outcome
        return outcome

    def _apply(self) -> None:
        before, self.now = self.now, self._declared.unexpired(_now_us())
        for callback in self.on_change:
            callback(before, self.now)


def _now_us() -> int:
    return time.time_ns() // 1000
