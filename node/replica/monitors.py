"""Periodic checks of a node's peers and disk, and the reactions to them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import ExitStack

from structlog.typing import FilteringBoundLogger

from allsource.cluster.consensus.multiraft import MultiRaft
from allsource.cluster.membership.liveness import DOWN, SUSPECT, UP
from allsource.cluster.membership.registry import Readiness
from allsource.node.observe.instruments import Instruments
from allsource.storage.interface import Storage
from allsource.storage.model.errors import DiskFull, Unavailable

_RESUME_AFTER_US = 10_000_000
"""How long a disk that was nearly full must have free space before its node leads again. This keeps
leadership from flapping as files come and go."""


class PeerWatch:
    """Logs changes in the failure detector's state for each peer, and reconnects to peers that are down."""

    def __init__(
        self,
        core: MultiRaft,
        renew: Callable[[str], None],
        instruments: Instruments,
        log: FilteringBoundLogger,
    ) -> None:
        """`renew` reconnects to a peer. It does nothing if a connection attempt is in progress."""
        self._core = core
        self._renew = renew
        self._instruments = instruments
        self._log = log
        self._states: dict[str, str] = {}

    def poll(self) -> None:
        """Report the peers whose state has changed since the last check."""
        core = self._core
        for node in core.registry.all_nodes():
            if node.id == core.node_id:
                continue
            state = core.detector.state(node.id)
            before = self._states.get(node.id)
            if state != before:
                self._states[node.id] = state
                self._changed(node.id, before, state)

    def _changed(self, peer: str, before: str | None, state: str) -> None:
        if state == DOWN:
            self._renew(peer)
        if before is None and state == SUSPECT:
            return  # the initial state is not worth a log line
        if before is not None and state != UP:
            self._instruments.suspected(state)
        say = self._log.info if state == UP else self._log.warning
        say("peer is " + state, peer=peer)


class DiskWatch:
    """Moves leadership to other nodes while this node rejects appends for lack of disk space (rule 24), or
    because its database server is unavailable."""

    def __init__(
        self,
        storage: Storage,
        core: MultiRaft,
        yield_leadership: Callable[[bool], None],
        clock: Callable[[], int],
        log: FilteringBoundLogger,
    ) -> None:
        self._storage = storage
        self._core = core
        self._yield_leadership = yield_leadership
        self._clock = clock
        self._log = log
        self.full_at = 0
        """When the disk was last found nearly full, or the server unavailable."""
        self._outage = False
        """Whether the server, not the disk, caused this node to yield."""

    def poll(self) -> None:
        """Check the free space, and yield or resume leadership."""
        refusal, now = self._storage.pressure(), self._clock()
        readiness = self._core.registry.readiness(self._core.node_id)
        if readiness is Readiness.LEAVES:
            return
        yields = readiness is Readiness.YIELDS
        if refusal is not None and refusal.error is DiskFull:
            self.full_at = now
            if not yields:
                self._yield_leadership(True)
                self._log.warning(
                    "the disk is nearly full; transferring leadership to other nodes until space is freed",
                    reason=refusal.reason,
                )
        elif refusal is not None and refusal.error is Unavailable:
            self.full_at = now
            if not yields:
                self._outage = True
                self._yield_leadership(True)
                self._log.error(
                    "the PostgreSQL server is unavailable; this node is not ready", reason=refusal.reason
                )
        elif yields and now - self.full_at >= _RESUME_AFTER_US:
            self._yield_leadership(False)
            if self._outage:
                self._log.info("the PostgreSQL server is available again; resuming leadership")
            else:
                self._log.info("the disk has free space again; resuming leadership")
            self._outage = False


class Poller:
    """Runs the checks on a timer. It does not use the heartbeats, because neither a single node nor a node
    that cannot write sends any."""

    def __init__(
        self, polls: tuple[Callable[[], None], ...], every_s: float, loop: asyncio.AbstractEventLoop
    ) -> None:
        self._polls = polls
        self._every_s = every_s
        self._loop = loop
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Run the checks now, and then every `every_s`."""
        try:
            with ExitStack() as polls:  # a failed check must not skip the others
                for poll in reversed(self._polls):
                    polls.callback(poll)
        finally:  # or the next round
            self._timer = self._loop.call_later(self._every_s, self.start)

    def stop(self) -> None:
        """Stop the timer."""
        if self._timer is not None:
            self._timer.cancel()
