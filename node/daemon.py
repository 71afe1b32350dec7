"""Runs one node as a process: startup, signals and graceful shutdown.

Exit statuses of `run_node`::

    0    graceful shutdown on SIGTERM or SIGINT, or on SIGHUP if there are no users or certificates to
         reload
    2    invalid settings (no such node; missing or invalid users file or certificates)
    69   an address cannot be bound, the limit on open files is too low, or the PostgreSQL server is
         unavailable at startup or for too long (EX_UNAVAILABLE)
    70   the node found its own state inconsistent and exited at once (EX_SOFTWARE); a corrupt record
         only quarantines its partition (RULES.md rule 17)
    73   the data directory cannot be used as it is (EX_CANTCREAT): found at startup, or a peer shows
         that it is stale or belongs to a second cluster, or the founders disagree, or the disk is full,
         or files were deleted or replaced (`lost_files`); the message says what to do
    74   a sync failed and the process exited at once (EX_IOERR; rule 16), or an earlier run left the
         marker of that (`sync_marker`)
    75   the database found corruption or lost a log file while running, and must be reopened (EX_TEMPFAIL)
    77   the cluster has removed the node, now or earlier (EX_NOPERM)

A failure to start is reported as one line on standard error, never as a traceback.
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
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, AsyncExitStack, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import NamedTuple

from structlog.typing import FilteringBoundLogger

from allsource.cluster.budgets.descriptors import wanted
from allsource.cluster.sockets.resolver import Resolver
from allsource.cluster.transport.certificates import LOOK_S, BadCertificates
from allsource.config import compat
from allsource.config.document import ConfigFault
from allsource.config.durability import guarantee_of
from allsource.config.file_permissions import is_open_to_others
from allsource.config.listening import exposure_of, http_listen_address, listen_address, transition_of
from allsource.config.schema import Settings
from allsource.config.upgraded import with_old_defaults
from allsource.config.values import is_ip_address, is_loopback, written_address
from allsource.node.assembly import NodeRemoved, Parts, open_node_storage
from allsource.node.bootstrap.join_state import JoinState
from allsource.node.bootstrap.origins import LISTEN_FIRST_S
from allsource.node.compiled import loading
from allsource.node.lost_files import ending_on_lost_files
from allsource.node.reconcile.local_replicas import DamagedPartitions
from allsource.node.replica.exit import (
    EXIT_LEFT,
    EXIT_STORAGE,
    EXIT_SYNC_FAILED,
    EXIT_UNAVAILABLE,
    end_for_failed_sync,
    is_temporary,
    recording_failed_syncs,
)
from allsource.node.service_manager import notify_ready
from allsource.node.sync_marker import SyncMarker
from allsource.storage.concurrency.event_loop import new_event_loop
from allsource.storage.interface import Remote, Storage, Suspect
from allsource.storage.migration.format1 import MIGRATED_FROM
from allsource.storage.model.errors import AllsourceError, DiskFull, InvalidRequest, StorageFault
from allsource.storage.model.printable import printable_lines
from allsource.storage.model.recovery.forced import FORCED
from allsource.storage.process_log import node_log

EXIT_OK, EXIT_SETTINGS = 0, 2

LEAVE_TIMEOUT_S = 2.0
"""How long a graceful shutdown may take to transfer leadership and finish the requests in flight."""

SWITCH_INTERVAL_S = 0.00005
"""How long the sync thread waits for the GIL before it forces a switch. Python's default of 5 ms is ten
times the sync itself, and would be added to every commit of a busy node.

The interval must be much shorter than a loop iteration. The loop releases the GIL after each iteration and
takes it back before a waiting thread wakes up, which restarts that thread's wait. With iterations as short
as the interval, a busy node's syncs wait for up to 120 ms.
"""
TIMER_SLACK_NS = 1_000
"""How much Linux may prolong that wait. The default is 50 us (prctl(2), PR_SET_TIMERSLACK)."""

LOOKUP_RETRY_S = 2.0
"""The interval between lookups of the names that have not resolved yet."""


class SettingsRefused(InvalidRequest):
    """The config file is valid only for a cluster that was upgraded from release 0.1."""


def run_node(
    settings: Settings,
    node_id: str,
    *,
    warnings: Sequence[str] = (),
    join: Sequence[str] = (),
    obsolete: str = "",
    waits_for_disk_check: bool = False,
) -> int:
    """Run one node until it is signalled or removed from the cluster, and return the exit status.

    `warnings` are logged first. `join`: HTTP addresses of the cluster to join. `obsolete`: the founding id
    of a cluster whose claim on this node's name is to be ignored. `waits_for_disk_check`: wait instead of
    exiting while the marker of a failed sync exists.
    """
    with node_log(settings.log, node_id) as log:
        try:
            settings.node(node_id)
        except LookupError as error:
            return _refuse(node_id, str(error), EXIT_SETTINGS)
        _shorten_switch_interval()
        raise_descriptors()
        for sentence in warnings:
            log.warning(sentence)
        marker = SyncMarker(settings, node_id, log, waits=waits_for_disk_check)
        if waits_for_disk_check:
            with _exit_at_signal():
                marker.wait_until_removed()
        elif refusal := marker.refusal():
            return _refuse(node_id, refusal, EXIT_SYNC_FAILED)
        with recording_failed_syncs(marker.record), asyncio.Runner(loop_factory=new_event_loop) as runner:
            return runner.run(_run(settings, node_id, log, join, obsolete))


async def _run(  # noqa: C901
    settings: Settings, node_id: str, log: FilteringBoundLogger, join: Sequence[str], obsolete: str
) -> int:
    """Start the node, wait for a reason to stop, and shut it down."""
    signals, why_left, why_refused = Signals(asyncio.get_running_loop()), "", ""

    def left(reason: str) -> None:
        nonlocal why_left
        if not signals.stop.is_set():
            log.warning("this node was removed from the cluster; stopping permanently", reason=reason)
            why_left = reason
            signals.stop.set()

    def refused(reason: str) -> None:
        nonlocal why_refused
        if not signals.stop.is_set():
            log.error("this node must not serve; stopping", reason=reason)
            why_refused = reason
            signals.force_stop.set()  # skip the requests in flight
            signals.stop.set()

    if settings.auth.users_file or settings.tls.is_on:
        signals.on_hangup(lambda: None)  # ignore SIGHUP during startup, which reads the files anyway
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
    except NodeRemoved as error:
        return _refuse(node_id, error.message, EXIT_LEFT)
    except (StorageFault, DiskFull) as error:
        return _refuse(node_id, error.message, EXIT_UNAVAILABLE if is_temporary(error) else EXIT_STORAGE)
    except ConfigFault as fault:
        return _refuse(node_id, str(fault), EXIT_SETTINGS)
    except (BadCertificates, SettingsRefused) as error:
        return _refuse(node_id, error.message, EXIT_SETTINGS)
    except AllsourceError as error:
        return _refuse(node_id, error.message, EXIT_UNAVAILABLE)
    if node.parts.users is not None or node.parts.certificates is not None:
        signals.on_hangup(node.reload)
    tune_memory()
    notify_ready()
    with ending_on_lost_files(node.parts.storage, log):
        await signals.stop.wait()
    log.info("stopping")
    if isinstance(node.parts.storage, Remote):
        node.parts.storage.stop_waiting()
    leaving = asyncio.create_task(node.leave(LEAVE_TIMEOUT_S))
    forced = asyncio.create_task(signals.force_stop.wait())
    await asyncio.wait((leaving, forced), return_when=asyncio.FIRST_COMPLETED)
    leaving.cancel()
    forced.cancel()
    await asyncio.wait((leaving, forced))
    try:
        await node.stop()
    except StorageFault as error:  # the last sync failed
        end_for_failed_sync(log, error)
        raise
    log.info("stopped")
    if why_refused:
        return _refuse(node_id, why_refused, EXIT_STORAGE)
    if why_left:
        return _refuse(
            node_id,
            f"{why_left}. This node has stopped permanently; remove it from the config file too",
            EXIT_LEFT,
        )
    return EXIT_OK


class RunningNode:
    """A running node, as returned by `start_node`."""

    def __init__(self, parts: Parts, undo: AsyncExitStack) -> None:
        self.parts = parts
        self._undo = undo

    async def leave(self, timeout_s: float) -> None:
        """Reject new requests, finish those in flight, and transfer every leadership. Before that, flush
        the audit trail and stop the group members of HTTP workers, for at most a quarter of the time."""
        await asyncio.gather(self.parts.trail.flush(timeout_s / 4), self.parts.http.drain(timeout_s / 4))
        if (member := self.parts.participation.member) is not None:
            await member.leave(timeout_s * 3 / 4)

    def reload(self) -> None:
        """Reload the users file and the certificates, if they have changed."""
        if self.parts.users is not None:
            self.parts.users.reload_now()
        if (certificates := self.parts.certificates) is not None:
            # Each new connection checks the files, but there may be none for hours. Checks are at least
            # LOOK_S apart, and the last one may have been a moment ago.
            asyncio.get_running_loop().call_later(LOOK_S, lambda: certificates.now)

    async def stop(self) -> None:
        """Stop the components in reverse order of their start. Call `leave` first for a graceful stop."""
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
    wall_clock: Callable[[], int] | None = None,
) -> RunningNode:
    """Start a node.

    `left` is called when the cluster removes this node, and `refused` when the node must stop because of
    another cluster or founder. `join` and `obsolete` are as for `run_node`. `listen_first_s` is how long a
    founder waits for the members of an existing cluster to connect to it. `while_opening` is entered while
    the store opens, which blocks the event loop. `wall_clock` replaces the time in microseconds since 1970.

    On failure, undoes everything and raises `AllsourceError` with a message for the operator.
    """
    async with AsyncExitStack() as undo:
        # Open the data directory first. It holds the lock and the node's identity, and a node without
        # durable state must not promise anything to its peers.
        with while_opening():
            storage = open_node_storage(settings, node_id)
        undo.callback(storage.close)
        settings = _settings_for(storage, settings, log)
        # Recheck corrupt partitions before any caller is waiting.
        _recheck_quarantined(storage, settings, log)
        _log_forced_recoveries(storage, settings, log)
        parts = Parts(
            settings,
            node_id,
            storage,
            log,
            left=left,
            join_addresses=join,
            stop=refused,
            obsolete=obsolete,
            wall_clock=wall_clock,
        )
        is_new = _has_new_store(parts)  # before a cluster can add the node
        undo.callback(parts.stop_serving)  # in case the node joins during shutdown
        parts.trail.start()
        undo.push_async_callback(parts.trail.stop)
        if parts.users is not None:
            parts.users.start()
            undo.push_async_callback(parts.users.stop)
        # Listen before joining, so that probes can report what the node waits for, and before connecting,
        # so that peers reach this node at their first attempt.
        await parts.server.start()
        undo.push_async_callback(parts.server.close)
        if parts.bootstrap.may_found:
            # Connect to the peers, which may make this node join at once, but do not found a cluster yet.
            # The HTTP port opens afterwards, so a single node that is listening has been founded.
            parts.links.start()
            undo.push_async_callback(parts.links.close)
            undo.push_async_callback(parts.joining.stop)
            await parts.participation.listen_first(listen_first_s)
        await parts.http.start()
        undo.push_async_callback(parts.http.stop)
        _log_durability(settings, node_id, log)
        if is_new:
            _log_new_store(settings, node_id, log)
        # Join. A node may vote only if it has met every member once and no peer considers it stale
        # (`bootstrap`). Any other node starts serving when its peers have accepted it.
        parts.participation.join()
        parts.links.start()
        undo.push_async_callback(parts.links.close)
        undo.push_async_callback(parts.joining.stop)
        # Stop serving before the links close, so that closing them does not make the peers suspect.
        undo.callback(parts.stop_serving)
        me = settings.node(node_id)
        certificates = parts.participation.view.certificates
        for check in (warn_about_loopback(settings, node_id, log), certificates.run(log)):
            checking = asyncio.create_task(check)
            undo.push_async_callback(asyncio.wait, [checking])
            undo.callback(checking.cancel)
        log.info(
            "listening",
            host=me.host,
            port=me.port,
            http_port=me.http_port,
            listen=written_address(*listen_address(settings, me)),
            http_listen=written_address(*http_listen_address(settings, me)),
            compiled=loading.is_used(),
        )
        known, here = parts.participation.view.address_of(node_id), (me.host, me.port, me.http_port)
        if known not in (None, here):
            log.warning(
                "this node listens at another address than the cluster map has for it; if its config "
                "file is correct, run `allsource cluster apply FILE`",
                in_map=known,
                in_file=here,
            )
        if is_open := exposure_of(settings):
            log.warning(
                "this node is insecure" + (", as the configuration allows" if settings.insecure else ""),
                means=is_open,
            )
        if transition := transition_of(settings):
            log.warning("this node is in a transitional mode; see `allsource status`", means=transition)
        return RunningNode(parts, undo.pop_all())


def _shorten_switch_interval() -> None:
    """See `SWITCH_INTERVAL_S`. Threads started after this call inherit the timer slack."""
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    with suppress(OSError):  # not Linux
        Path("/proc/self/timerslack_ns").write_text(str(TIMER_SLACK_NS))


def raise_descriptors() -> None:
    """Raise the soft limit on open files, within the hard limit (`cluster.budgets.descriptors`)."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(OSError, ValueError):  # the connection limits then follow from the current value
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted(soft, hard, resource.RLIM_INFINITY), hard))


def _refuse(node_id: str, message: str, status: int) -> int:
    print(f"allsource: {node_id}: {printable_lines(message)}", file=sys.stderr)
    return status


LARGE_BYTES = 1 << 20
"""Larger allocations (bodies, pages) use mmap, and return to the system when freed. By default glibc raises
this threshold up to 32 MiB, and a few large bodies then leave holes in the heap (mallopt(3))."""
_M_MMAP_THRESHOLD = -3


def tune_memory() -> None:
    """Freeze the objects created at startup, and collect garbage less often. Requests create thousands of
    objects, hardly any in cycles, and each full collection would pause the node for milliseconds. A higher
    threshold lets the cycles of closed connections and members add up to a pause of 100 ms."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(15_000, 20, 100)
    with contextlib.suppress(OSError, AttributeError):  # only glibc has mallopt
        ctypes.CDLL(None).mallopt(_M_MMAP_THRESHOLD, LARGE_BYTES)


def _settings_for(storage: Storage, settings: Settings, log: FilteringBoundLogger) -> Settings:
    """Only a node whose data was migrated from release 0.1 may run with what that release allowed."""
    if storage.get_meta(MIGRATED_FROM):
        settings, forms = with_old_defaults(settings)
        for form in forms:
            log.warning(compat.notice(form))
    elif faults := [waiver.fault for waiver in settings.waived if waiver.fault]:
        raise SettingsRefused("; ".join(faults))
    return settings


def _recheck_quarantined(storage: Storage, settings: Settings, log: FilteringBoundLogger) -> None:
    """Verify the quarantined partitions again. `replica.scrub` finds any other corruption."""
    damage = DamagedPartitions(storage, range(settings.partitions + 1))
    for partition in damage.verify_again():
        log.warning("a partition that was damaged is now intact; serving it again", partition=partition)
    if isinstance(storage, Suspect) and storage.is_suspect:
        log.warning("a damaged block was found earlier; repairing it in the background")


def _log_forced_recoveries(storage: Storage, settings: Settings, log: FilteringBoundLogger) -> None:
    """Log, once, each partition that was recovered by force (rule 30)."""
    for partition in range(settings.partitions + 1):
        if report := storage.get_meta(f"{FORCED}{partition}"):
            log.warning("a partition was recovered by force", partition=partition, how=report.decode())
            storage.put_meta({f"{FORCED}{partition}": b""})


def _has_new_store(parts: Parts) -> bool:
    """Whether the store is empty and has never been part of a cluster."""
    has_data = parts.bootstrap.is_restored or parts.storage.get_meta(MIGRATED_FROM)
    return parts.bootstrap.join_state is JoinState.FORMING and not has_data


def _log_new_store(settings: Settings, node_id: str, log: FilteringBoundLogger) -> None:
    """A volume that is not mounted looks like a new node, so the line names the directory."""
    if place := _data_dir(settings, node_id):
        hint = "if this node had data, stop it and check that its volume is mounted"
        log.info("starting with a new, empty store", data_dir=place, hint=hint)
    else:
        log.info("starting with a new, empty store", backend=settings.storage.backend)


def _log_durability(settings: Settings, node_id: str, log: FilteringBoundLogger) -> None:
    promise = guarantee_of(settings)
    write = log.warning if promise.is_weak else log.info
    place = _data_dir(settings, node_id)
    write(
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


def _data_dir(settings: Settings, node_id: str) -> str:
    """The absolute path of the data directory, or empty if the events are not stored there."""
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


class Signals:
    """Stop signals. The first starts a graceful shutdown, and a second cuts it short."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.stop = asyncio.Event()
        self.force_stop = asyncio.Event()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._arrived)
        if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # `nohup` ignores it
            # The terminal has closed. Both the shell and the kernel may send SIGHUP, so a second one does
            # not cut the shutdown short.
            loop.add_signal_handler(signal.SIGHUP, self.stop.set)

    def on_hangup(self, reload: Callable[[], None]) -> None:
        """Call `reload` on each SIGHUP, instead of stopping."""
        asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, reload)

    def _arrived(self) -> None:
        (self.force_stop if self.stop.is_set() else self.stop).set()


class LoopbackHost(NamedTuple):
    """A node's host that is a loopback address on this machine, and what to do about it."""

    node: str
    host: str
    advice: str


def loopback_hosts(
    settings: Settings, node_id: str, addresses: Mapping[str, Sequence[str]]
) -> Iterator[LoopbackHost]:
    """The hosts that separate this node from its peers. `addresses` has the hosts that have resolved."""

    def is_local(host: str) -> bool:
        return host in addresses and all(map(is_loopback, addresses[host]))

    if all(is_local(node.host) for node in settings.nodes if node.host in addresses):
        return
    me = settings.node(node_id)
    peers = [node for node in settings.nodes if node is not me]
    if any(node.host in addresses and not is_local(node.host) for node in peers):
        bound, _ = listen_address(settings, me)
        if is_loopback(me.host):
            yield LoopbackHost(me.id, me.host, "set `host` to an address that the peers can connect to")
        elif is_local(bound) and not is_loopback(bound):  # an explicit loopback listener is behind a proxy
            advice = "the peers cannot connect to this node; set `listen: 0.0.0.0`, or correct /etc/hosts"
            yield LoopbackHost(me.id, bound, advice)
    for peer in peers:
        if is_local(peer.host):
            advice = "this node looks for that peer on its own machine; correct its `host` or /etc/hosts"
            yield LoopbackHost(peer.id, peer.host, advice)


async def warn_about_loopback(settings: Settings, node_id: str, log: FilteringBoundLogger) -> None:
    """Log each of the `loopback_hosts` once. Returns when every host has resolved.

    Debian maps a machine's own name to 127.0.1.1 in `/etc/hosts`. A node that listens on that name starts
    without an error, and no peer can connect to it.
    """
    hosts = {node.host for node in settings.nodes} | {listen_address(settings, settings.node(node_id))[0]}
    addresses = {host: [host] for host in hosts if is_ip_address(host) or is_loopback(host)}
    resolver = Resolver()
    reported: set[LoopbackHost] = set()

    async def look_up(host: str) -> None:
        with suppress(OSError):  # includes the timeout
            addresses[host] = await asyncio.wait_for(resolver.resolve(host), LOOKUP_RETRY_S)

    while len(settings.nodes) > 1:
        await asyncio.gather(*map(look_up, hosts - addresses.keys()))
        for loopback in loopback_hosts(settings, node_id, addresses):
            if loopback not in reported:
                reported.add(loopback)
                log.warning(
                    "a host resolves to a loopback address, but other nodes are on other machines",
                    host_of=loopback.node,
                    host=loopback.host,
                    address=addresses[loopback.host][0],
                    advice=loopback.advice,
                )
        if hosts <= addresses.keys():
            return
        await asyncio.sleep(LOOKUP_RETRY_S)
