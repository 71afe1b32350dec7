"""Resolves host names without a timeout of its own, and without letting a hung lookup block anything else.

`getaddrinfo` blocks and cannot be cancelled. In an event loop's thread pool, a few hung calls would delay
all other lookups, and the process would wait for them at exit. So each call runs in its own daemon thread,
and all callers in the process share the lookup of a name that is in progress.
"""

import _thread
import asyncio
import os
import socket
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from itertools import chain, zip_longest

from allsource.config.addresses import is_ip_address
from allsource.storage.concurrency.threads import start_thread, unpatched

FRESH_S = 0.1
"""How long a name that was resolved before waits for the new result. After that, the last one is used."""
REPEAT_S = 2.0
"""An unanswered lookup is repeated in another thread after this long. The delay then quadruples."""
THREADS_MAX = 3
"""The most threads that look up one name."""


class Resolver:
    """Resolves names for one event loop, and remembers the last result for each."""

    def __init__(self) -> None:
        self._known: dict[str, list[str]] = {}
        self._awaited: dict[str, _Lookup] = {}

    async def resolve(self, host: str) -> list[str]:
        """The IP addresses of a host, with IPv6 and IPv4 alternating. Raises `OSError`.

        Every call looks the name up. If the name server is slow or fails, perhaps because of the network
        partition that ended a connection, the last result is used. A result that arrives after its call has
        returned or was cancelled is kept for the next call.
        """
        if is_ip_address(host):
            return [host]
        self._collect(host)
        while True:
            lookup = self._awaited[host] = _lookups.join(host)
            wait_s = lookup.started_at + FRESH_S - time.monotonic() if host in self._known else REPEAT_S
            await lookup.wait(wait_s)
            if lookup.outcome is not None:
                self._awaited[host] = lookup  # a concurrent call may have collected it
                self._collect(host)
            if host in self._known:
                return self._known[host]

    def _collect(self, host: str) -> None:
        """Record the outcome of a finished lookup. Raises its error if there is no earlier result."""
        lookup = self._awaited.get(host)
        if lookup is None or lookup.outcome is None:
            return
        del self._awaited[host]
        if isinstance(lookup.outcome, list):
            self._known[host] = lookup.outcome
        elif host not in self._known:
            raise socket.gaierror(socket.EAI_FAIL, f"the name lookup failed: {lookup.outcome}")


class _Lookup:
    """The lookup of one name, which any thread and event loop may wait for."""

    def __init__(self) -> None:
        self.outcome: list[str] | str | None = None
        """The addresses, or why there are none. None while the lookup is in progress."""
        self.started_at = self.repeat_at = time.monotonic()
        self.repeats = 0
        self._waiters: set[Callable[[], None]] = set()

    def finish(self, outcome: list[str] | str) -> None:
        self.outcome = outcome
        for wake in self._waiters.copy():
            wake()

    async def wait(self, timeout_s: float) -> None:
        """Wait until the lookup has finished, for at most `timeout_s`."""
        loop, finished = asyncio.get_running_loop(), asyncio.Event()

        def wake() -> None:
            with suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(finished.set)

        self._waiters.add(wake)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    if self.outcome is None:
                        await finished.wait()
        finally:
            self._waiters.discard(wake)


class _Lookups:
    """The lookups in progress in this process."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Forget all lookups. A forked child does this, because it has none of their threads."""
        self._lock = unpatched(_thread, "allocate_lock")()
        self._unanswered: dict[str, _Lookup] = {}
        self._threads: Counter[str] = Counter()

    def join(self, host: str) -> _Lookup:
        """The lookup of this name that is in progress, or a new one."""
        with self._lock:
            lookup = self._unanswered.setdefault(host, _Lookup())
            now = time.monotonic()
            if now < lookup.repeat_at or self._threads[host] >= THREADS_MAX:
                return lookup
            lookup.repeat_at = now + REPEAT_S * 4**lookup.repeats
            lookup.repeats += 1
            self._threads[host] += 1
        try:
            _start_thread(lambda: self._finish(host, _look_up(host)))
        except RuntimeError as error:  # the system's limit on threads
            self._finish(host, str(error))
        return lookup

    def _finish(self, host: str, outcome: list[str] | str) -> None:
        with self._lock:
            self._threads -= Counter([host])
            lookup = self._unanswered.pop(host, None)
        if lookup is not None:
            lookup.finish(outcome)


def _start_thread(work: Callable[[], None]) -> None:
    start_thread(work, "allsource-lookup")


def _look_up(host: str) -> list[str] | str:
    """Ask the system's resolver. Returns the addresses, or why there are none."""
    try:
        infos = unpatched(socket, "getaddrinfo")(host, 0, type=socket.SOCK_STREAM)
    except Exception as error:  # an invalid name is a UnicodeError
        return getattr(error, "strerror", None) or str(error) or type(error).__name__
    by_family: dict[int, dict[str, None]] = {}
    for family, *_, address in infos:
        scope = f"%{address[3]}" if len(address) == 4 and address[3] else ""
        by_family.setdefault(family, {})[f"{address[0]}{scope}"] = None
    alternating = chain.from_iterable(zip_longest(*by_family.values()))
    return [address for address in alternating if address is not None] or "the name has no address"


_lookups = _Lookups()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_lookups.reset)
