"""The users that a node goes by: those of its file, looked at again when that has changed.

A faulty file is told in the log once, and the users stay as they were. Whoever has lost something by a
change is told so by `on_change`: the doors end their connections.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from allsource.config.document import ConfigFault
from allsource.node.admission.file import read_users
from allsource.node.admission.users import User, Users, changes
from allsource.node.observe.audit import Audit

LOOK_S = 1.0
"""How often the node looks whether the file has changed."""
SETTLE_S = 0.05
"""A file that is the same for so long after it was read was not read in the middle of being written."""


class _Stamp(NamedTuple):
    """What is another one when a file was changed or replaced."""

    inode: int
    changed_ns: int
    """Its owner and mode count too: a file that could not be read may be readable now."""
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
    """See the module's page. `user_proof.KnownUsers` for handshakes. Making one reads the file: it raises
    `ConfigFault`, for a node that does not know who may do what serves nobody."""

    def __init__(self, path: Path, audit: Audit) -> None:
        self._path = path
        self._audit = audit
        self._seen = _Stamp.of(path)
        self.now = read_users(path)
        self.on_change: list[Callable[[Users, Users], None]] = []
        """Who is told of new users, with those before them."""
        self._hurry = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Begin to look at the file now and then."""
        self._task = asyncio.get_running_loop().create_task(self._look_for_ever(), name="users")

    async def stop(self) -> None:
        """Look no more."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait((self._task,))

    def hurry(self) -> None:
        """Read the file at once, changed or not: somebody wants to hear what it is worth."""
        self._hurry.set()

    def named(self, name: str) -> User | None:
        """The user of this name, now."""
        return self.now.named(name)

    def digests_of(self, user: str) -> Sequence[str]:
        return self.now.digests_of(user)

    def is_certified(self, user: str) -> bool:
        return self.now.is_certified(user)

    async def _look_for_ever(self) -> None:
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(LOOK_S):
                    await self._hurry.wait()
            if self._hurry.is_set():
                self._hurry.clear()
                self._seen = _UNREAD
            try:
                after = await asyncio.to_thread(self._read_anew)  # to parse many users takes a while
            except (ConfigFault, RuntimeError) as fault:  # or no thread could be started: not the last look
                self._audit.acted(
                    "", "", "reload users", "faulty: they stay as they were", fault=str(fault)
                )
            else:
                if after is not None:
                    self._go_by(after)

    def _read_anew(self) -> Users | None:
        """The users of a file that has changed since it was seen last; raises `ConfigFault`."""
        stamp = _Stamp.of(self._path)
        if stamp == self._seen:
            return None
        found: Users | ConfigFault
        try:
            found = read_users(self._path)
        except ConfigFault as fault:
            found = fault
        time.sleep(SETTLE_S)
        if _Stamp.of(self._path) != stamp:
            return None  # it is being written: the next look is for that
        self._seen = stamp
        if isinstance(found, ConfigFault):
            raise found
        return found

    def _go_by(self, after: Users) -> None:
        before, self.now = self.now, after
        self._audit.acted("", "", "reload users", "done", users=changes(before, after) or "as before")
        for told in self.on_change:
            told(before, after)
