"""A node's life in one process: boot and shutdown, each to be read as a story.

Exit statuses of `run_node`::

    0    stopped in order, by SIGTERM or SIGINT, or by SIGHUP if the settings name no users and certificates
    2    the settings do not allow it to start (no such node, faulty or missing users or certificates)
    73   the data directory cannot be used as it is (EX_CANTCREAT): at the start, or when a peer shows that
         it is an older copy or belongs to a second cluster, or that the founders disagree, or when its disk
         is full; the message says what to do
    69   an address cannot be listened on, this process may open too few files, or the PostgreSQL server
         does not answer, at the start or later (EX_UNAVAILABLE)
    70   the node found its own state wrong and ended at once (EX_SOFTWARE); not for a damaged record, which
         costs its partition alone (`damage`; RULES.md rule 17)
    74   a sync failed and the process ended at once (EX_IOERR; rule 16)
    75   the database met damage as it ran, and takes no more until it is opened anew (EX_TEMPFAIL)
    77   the cluster has taken the node out, now or before (EX_NOPERM)

Whatever prevents a start is one line on standard error, never a traceback.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import gc
import os
import resource
import shlex
import signal
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, AsyncExitStack, contextmanager, nullcontext, suppress
from pathlib import Path

import uvloop
from structlog.typing import FilteringBoundLogger

from allsource.cluster.budgets.descriptors import wanted
from allsource.cluster.transport.certificates import LOOK_S, BadCertificates
from allsource.config import compat
from allsource.config.document import ConfigFault
from allsource.config.durability import promise_of
from allsource.config.file_permissions import is_open_to_others
from allsource.config.network_exposure import openness_of
from allsource.config.schema import Settings
from allsource.config.upgraded import with_old_defaults
from allsource.node.assembly import Parts, TakenOut, build_node, open_node_storage
from allsource.node.bootstrap.origins import LISTEN_FIRST_S
from allsource.node.compiled import loading
from allsource.node.observe.logging import node_log
from allsource.node.replica.exit import EXIT_LEFT, EXIT_STORAGE, EXIT_UNAVAILABLE
from allsource.node.replica.quarantine import DamagedPartitions, Suspect
from allsource.storage.interface import Storage
from allsource.storage.migration.format1 import MIGRATED_FROM
from allsource.storage.model.errors import AllsourceError, DiskFull, InvalidRequest, StorageFault
from allsource.storage.model.forced import FORCED
from allsource.storage.model.printable import printable_lines

EXIT_OK, EXIT_SETTINGS = 0, 2

LEAVE_TIMEOUT_S = 2.0
"""How long a node that stops may take to give its leaderships away and answer what is under way."""

SWITCH_INTERVAL_S = 0.00005
"""How long the sync thread waits for the interpreter, which the loop has, before it insists. Python's
default of 5 ms would be ten times the sync itself, and would stand in every commit of a busy node.

It has to be much shorter than a turn of the loop. The loop lets go of the interpreter after each turn and
has it back before a waiting thread is awake; that thread then begins to wait anew. With turns as short as
this interval a busy node's syncs waited for up to 120 ms."""
TIMER_SLACK_NS = 1_000
"""By so much Linux may prolong that wait. Its default is 50 us (prctl(2), PR_SET_TIMERSLACK)."""


class SettingsRefused(InvalidRequest):
    """The file is valid only for a cluster that was upgraded from release 8472666."""


def run_node(
    settings: Settings,
    node_id: str,
    *,
    warnings: Sequence[str] = (),
    join: Sequence[str] = (),
    obsolete: str = "",
) -> int:
    """Run one node until SIGTERM or SIGINT, or until the cluster has taken it out; the exit status as
    above.
    `warnings`: what to log first. `join`: HTTP addresses of the cluster to join. `obsolete`: the
    founding id of a cluster whose claim on this node's name does not count."""
    with node_log(settings.log, node_id) as log:
        try:
            settings.node(node_id)
        except LookupError as error:
            return _refuse(node_id, str(error), EXIT_SETTINGS)
        _switch_threads_soon()
        _raise_descriptors()
        for sentence in warnings:
            log.warning(sentence)
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            return runner.run(_live(settings, node_id, log, join, obsolete))


async def _live(
    settings: Settings, node_id: str, log: FilteringBoundLogger, join: Sequence[str], obsolete: str
) -> int:
    """The story: open, listen, join, serve, wait; and undo it."""
    signals, why_left, why_refused = _Signals(asyncio.get_running_loop()), "", ""

    def left(reason: str) -> None:
        nonlocal why_left
        if not signals.stop.is_set():
            log.warning("is no member of the cluster any more: stops for good", reason=reason)
            why_left = reason
            signals.stop.set()

    def refused(reason: str) -> None:
        nonlocal why_refused
        if not signals.stop.is_set():
            log.error("this node must not serve, and stops", reason=reason)
            why_refused = reason
            signals.hurry.set()  # it must not finish what it was serving
            signals.stop.set()

    if settings.auth.users_file or settings.tls.is_on:
        signals.on_hangup(lambda: None)  # which goes to all nodes: this one reads the files anyway
    try:
        node = await start_node(
            settings,
            node_id,
            log,
            left=left,
            join=join,
            refused=refused,
            obsolete=obsolete,
            listen_first_s=LISTEN_FIRST_S,
            while_opening=_exit_at_signal,
        )
    except TakenOut as error:
        return _refuse(node_id, error.message, EXIT_LEFT)
    except (StorageFault, DiskFull) as error:
        return _refuse(node_id, error.message, EXIT_STORAGE)
    except ConfigFault as fault:
        return _refuse(node_id, str(fault), EXIT_SETTINGS)
    except (BadCertificates, SettingsRefused) as error:
        return _refuse(node_id, error.message, EXIT_SETTINGS)
    except AllsourceError as error:
        return _refuse(node_id, error.message, EXIT_UNAVAILABLE)
    if node.parts.users is not None or node.parts.certificates is not None:
        signals.on_hangup(node.look_again)
    _settle_memory()
    await signals.stop.wait()
    log.info("stopping")
    leaving = asyncio.create_task(node.leave(LEAVE_TIMEOUT_S))
    hurried = asyncio.create_task(signals.hurry.wait())
    await asyncio.wait((leaving, hurried), return_when=asyncio.FIRST_COMPLETED)
    leaving.cancel()
    hurried.cancel()
    await asyncio.wait((leaving, hurried))
    await node.stop()
    log.info("stopped")
    if why_refused:
        return _refuse(node_id, why_refused, EXIT_STORAGE)
    if why_left:
        return _refuse(
            node_id, f"{why_left}. This node has stopped for good: take it out of the file too", EXIT_LEFT
        )
    return EXIT_OK


class Node:
    """A node that serves, as `start_node` made it; `stop` undoes that."""

    def __init__(self, parts: Parts, undo: AsyncExitStack) -> None:
        self.parts = parts
        self._undo = undo

    async def leave(self, timeout_s: float) -> None:
        """Give up every leadership and finish what is under way; new requests are refused. Before that,
        store what was done here, if that takes no more than a quarter of the time."""
        await self.parts.trail.flush(timeout_s / 4)
        await self.parts.part.now.leave(timeout_s * 3 / 4)

    def look_again(self) -> None:
        """Take up the files of users and certificates now, if they have changed."""
        if self.parts.users is not None:
            self.parts.users.hurry()
        if (certificates := self.parts.certificates) is not None:
            # Each connection has them looked at, but none may come for hours. They may have been looked at
            # a moment ago, and are not again before LOOK_S have passed.
            asyncio.get_running_loop().call_later(LOOK_S, lambda: certificates.now)

    async def stop(self) -> None:
        """Undo the boot, last first; `leave` before it is what makes it gentle."""
        await self._undo.aclose()


async def start_node(
    settings: Settings,
    node_id: str,
    log: FilteringBoundLogger,
    *,
    left: Callable[[str], None] = lambda reason: None,
    join: Sequence[str] = (),
    refused: Callable[[str], None] = lambda reason: None,
    obsolete: str = "",
    listen_first_s: float = 0.0,
    while_opening: Callable[[], AbstractContextManager[None]] = nullcontext,
) -> Node:
    """Boot. `left` is told when the cluster has taken this node out, and `refused` when the node must stop
    because of another cluster or another founder. `join` and `obsolete` as for `run_node`.
    `listen_first_s`: how long a founder gives the members of an existing cluster to dial it.
    `while_opening`: entered while the store opens, which blocks the event loop.

    Raises `AllsourceError` with one clear sentence, and has then undone what it did."""
    async with AsyncExitStack() as undo:
        # Open. The data directory comes first: it is locked, it says who we are, and a node that cannot
        # remember anything may promise nothing to anybody.
        with while_opening():
            storage = open_node_storage(settings, node_id)
        undo.callback(storage.close)
        settings = _settings_for(storage, settings, log)
        # Look for damage now, while nobody waits for us: it may take a while, and is seldom needed.
        _look_for_damage(storage, settings, log)
        _say_what_was_forced(storage, settings, log)
        parts = build_node(
            settings, node_id, storage, log, left=left, doors=join, stop=refused, obsolete=obsolete
        )
        undo.callback(lambda: parts.part.now.stop())  # a member that begins while we hang up, too
        parts.trail.start()
        undo.push_async_callback(parts.trail.stop)
        if parts.users is not None:
            parts.users.start()
            undo.push_async_callback(parts.users.stop)
        # Listen before we take part, so that probes can say what we wait for; and before we dial, so that
        # the others can find us at their first attempt.
        await parts.server.start()
        undo.push_async_callback(parts.server.close)
        if parts.peer_events.may_found:
            # Meet the others, which may make this node join at once, but found nothing yet. The HTTP port
            # opens afterwards: a caller that finds a single node listening also finds it founded.
            parts.links.start()
            undo.push_async_callback(parts.links.close)
            undo.push_async_callback(parts.joining.stop)
            await parts.peer_events.listen_first(listen_first_s)
        await parts.http.start()
        undo.push_async_callback(parts.http.stop)
        _say_what_storage_promises(settings, node_id, log)
        # Join. Only a node that has met everybody once, and that nobody takes for an older copy, may vote
        # (`bootstrap`); any other becomes a member when its peers have accepted it.
        parts.peer_events.join()
        parts.links.start()
        undo.push_async_callback(parts.links.close)
        undo.push_async_callback(parts.joining.stop)
        # Stop the member before we hang up: a peer whose connection ends then is not suspect.
        undo.callback(lambda: parts.part.now.stop())
        me = settings.node(node_id)
        log.info(
            "listening", host=me.host, port=me.port, http_port=me.http_port, compiled=loading.is_used()
        )
        known, here = parts.part.view.address_of(node_id), (me.host, me.port, me.http_port)
        if known not in (None, here):
            log.warning(
                "this node listens at another address than the cluster map has for it; if its file is "
                "right, run `allsource cluster apply FILE`",
                in_map=known,
                in_file=here,
            )
        if is_open := openness_of(settings):
            log.warning(
                "is insecure, as the configuration allows" if settings.insecure else "is insecure",
                means=is_open,
            )
        return Node(parts, undo.pop_all())


def _switch_threads_soon() -> None:
    """See `SWITCH_INTERVAL_S`. Threads that are started from now on inherit the slack."""
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    with suppress(OSError):  # not Linux
        Path("/proc/self/timerslack_ns").write_text(str(TIMER_SLACK_NS))


def _raise_descriptors() -> None:
    """May open as many files as the system allows without asking anybody
    (`cluster.budgets.descriptors`)."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(OSError, ValueError):  # then the caps are worked out from what there is
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted(soft, hard, resource.RLIM_INFINITY), hard))


def _refuse(node_id: str, message: str, status: int) -> int:
    print(f"allsource: {node_id}: {printable_lines(message)}", file=sys.stderr)
    return status


LARGE_BYTES = 1 << 20
"""Memory for anything larger (bodies, pages) is asked of the system by itself, and given back when it is
free. glibc's own threshold grows with what was freed, up to 32 MiB: a few large bodies, and the heap keeps
the holes that they leave (mallopt(3))."""
_M_MMAP_THRESHOLD = -3


def _settle_memory() -> None:
    """What boot made stays for ever: take it out of the collector's sight. And collect the young less
    often: requests make objects by the thousand, hardly any in cycles, and each full collection would
    be a pause of milliseconds."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(50_000, 20, 100)
    with contextlib.suppress(OSError, AttributeError):  # another C library than glibc has no such knob
        ctypes.CDLL(None).mallopt(_M_MMAP_THRESHOLD, LARGE_BYTES)


def _settings_for(storage: Storage, settings: Settings, log: FilteringBoundLogger) -> Settings:
    """Only a node whose data was migrated from release 8472666 may run with what that release allowed."""
    if storage.get_meta(MIGRATED_FROM):
        settings, forms = with_old_defaults(settings)
        for form in forms:
            log.warning(compat.notice(form))
    elif faults := [waiver.fault for waiver in settings.waived if waiver.fault]:
        raise SettingsRefused("; ".join(faults))
    return settings


def _look_for_damage(storage: Storage, settings: Settings, log: FilteringBoundLogger) -> None:
    """See whether what was damaged is whole now. What else may be damaged, `member.scrub` finds."""
    damage = DamagedPartitions(storage, range(settings.partitions + 1))
    for partition in damage.verify_again():
        log.warning("a partition was damaged and is whole now: takes part in it", partition=partition)
    if isinstance(storage, Suspect) and storage.is_suspect:
        log.warning("a damaged block was met before: what is around it is copied, in the background")


def _say_what_was_forced(storage: Storage, settings: Settings, log: FilteringBoundLogger) -> None:
    """Have this node's log know, once, of the partitions that were recovered by force (rule 30)."""
    for partition in range(settings.partitions + 1):
        if said := storage.get_meta(f"{FORCED}{partition}"):
            log.warning("a partition was recovered by force", partition=partition, how=said.decode())
            storage.put_meta({f"{FORCED}{partition}": b""})


def _say_what_storage_promises(settings: Settings, node_id: str, log: FilteringBoundLogger) -> None:
    promise = promise_of(settings)
    say = log.warning if promise.is_less else log.info
    place = _place(settings, node_id)
    say(
        "storage is open",
        backend=settings.storage.backend,
        **({"data_dir": place} if place else {}),
        durability=promise.durability,
        means=promise.meaning,
    )
    if place and is_open_to_others(Path(place)):
        log.warning(
            "other users of this machine can enter the data directory",
            run=f"chmod -R go-rwx {shlex.quote(place)}",
        )


def _place(settings: Settings, node_id: str) -> str:
    """Where on this machine the events are, in full: a relative path has misled people."""
    if not settings.storage.traits.in_data_dir:
        return ""
    return str(settings.node(node_id).data_dir.resolve())


@contextmanager
def _exit_at_signal() -> Iterator[None]:
    """Exit at once on SIGTERM or SIGINT. A migration can take hours, and is safe to interrupt."""
    numbers = (signal.SIGTERM, signal.SIGINT)
    before = [signal.signal(number, lambda *_: os._exit(EXIT_OK)) for number in numbers]
    try:
        yield
    finally:
        for number, handler in zip(numbers, before, strict=True):
            signal.signal(number, handler)
            signal.siginterrupt(number, False)  # as the event loop had set it


class _Signals:
    """Requests to stop: the first one stops the node in order, a second one hurries it."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.stop = asyncio.Event()
        self.hurry = asyncio.Event()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._arrived)
        if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # `nohup` has it ignored
            # The terminal is gone. Shell and kernel may both say so, which does not mean to hurry.
            loop.add_signal_handler(signal.SIGHUP, self.stop.set)

    def on_hangup(self, look_again: Callable[[], None]) -> None:
        """Call this at each SIGHUP, which else is a request to stop."""
        asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, look_again)

    def _arrived(self) -> None:
        (self.hurry if self.stop.is_set() else self.stop).set()
