"""The failure detector: one node's own view of which peers are alive.

Views may differ: A can hear B while B cannot hear A. A view therefore affects only leadership, and only
when a quorum of views agrees (RULES.md rule 12). A wrong verdict costs availability, never safety.

The states::

    up       A heartbeat arrived or a handshake finished recently.
    suspect  EOF, or silence for two heartbeats and half the suspicion timeout. Also a peer that
             has never been heard, during the first suspicion timeout.
    down     Silent for the whole suspicion timeout, or suspect and refusing connections.
             The peer stays down until it is heard again.

EOF does not prove death: just after a SIGKILL a reconnect can still succeed, and a healthy peer may drop a
connection (rule 29). A refused reconnect does, because no process is listening.

This process itself may be paused (SIGSTOP, a suspended machine, a blocked event loop), which makes all
peers look silent. A gap between two ticks of more than half the suspicion timeout is therefore subtracted
from every peer's silence. For another half timeout the node distrusts itself: it declares no peer dead and
must not campaign (rule 26). Call `tick` no later than `next_deadline()`, or the detector mistakes the late
call for a pause.

A tick examines every peer. One for each heartbeat would make a node's work grow with the square of the
cluster's size, so a heartbeat calls `skip_tick` first, which takes constant time.

All times are microseconds of one monotonic clock. The caller passes them in, and they are never sent.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple

Liveness = Literal["up", "suspect", "down"]
UP: Final = "up"
SUSPECT: Final = "suspect"
DOWN: Final = "down"


class Verdict(NamedTuple):
    """A peer's state has changed."""

    peer: str
    state: Liveness


@dataclass(slots=True)
class _Peer:
    heard_at: int
    """When it was last heard, or when watching began, moved forward by this process's pauses."""
    state: Liveness = SUSPECT
    reported: Liveness = SUSPECT
    """The state that the last `tick` reported."""
    quiet: bool = True
    """Not heard since EOF, or never heard: a refused connection then marks it down."""


class FailureDetector:
    """Tracks each peer as up, suspect or down. `peers` may include `self_id`, which is always up."""

    def __init__(
        self, self_id: str, peers: Iterable[str], *, heartbeat_us: int, suspicion_us: int, now: int
    ) -> None:
        if not 0 < heartbeat_us < suspicion_us:
            raise ValueError(f"0 < heartbeat ({heartbeat_us} us) < suspicion ({suspicion_us} us) must hold")
        self.self_id = self_id
        self._suspicion_us = suspicion_us
        self._suspect_us = min(suspicion_us, max(2 * heartbeat_us, suspicion_us // 2))
        self._stall_us = suspicion_us // 2
        self._tick_us = min(heartbeat_us, suspicion_us // 4)
        self._ticked_at = now
        self._distrust_until = now
        self._peers = {peer: _Peer(now) for peer in peers if peer != self_id}
        self.version = 0
        """Increases whenever a peer's state changes, and when a peer is added or removed."""
        self._ticked_version = 0
        self._no_timeout_until = now
        """The earliest timeout of a peer at the last tick. Heartbeats only postpone timeouts."""

    # -- inputs

    def record_contact(self, peer: str, now: int) -> None:
        """A heartbeat arrived or a handshake finished: the peer is up."""
        known = self._peers[peer]
        if now > known.heard_at:
            known.heard_at = now
        self._set_state(known, UP)
        known.quiet = False

    def lost(self, peer: str, now: int) -> None:
        """A connection with the peer ended in EOF or a reset: it is suspect, but not yet down (rule 29)."""
        known = self._peers[peer]
        known.quiet = True
        if known.state == UP:
            self._set_state(known, SUSPECT)

    def refused(self, peer: str, now: int) -> None:
        """A connection was refused: the peer is down, unless it has been heard since it was lost."""
        known = self._peers[peer]
        if known.quiet:
            self._set_state(known, DOWN)

    def _set_state(self, known: _Peer, state: Liveness) -> None:
        if known.state != state:
            known.state = state
            self.version += 1

    def skip_tick(self, now: int) -> bool:
        """Advance the time if it is certain that `tick` would do nothing else. If this returns False, the
        caller must call `tick`."""
        is_stalled = now - self._ticked_at > self._stall_us
        if is_stalled or now >= self._no_timeout_until or self.version != self._ticked_version:
            return False
        self._ticked_at = now
        return True

    def tick(self, now: int) -> list[Verdict]:
        """Advance the time. Returns the peers whose state changed since the last call."""
        self._notice_own_stall(now)
        if not self.distrusts_itself(now):
            for known in self._peers.values():
                self._set_state(known, self._judge(known, now))
        changes = []
        for peer, known in self._peers.items():
            if known.state != known.reported:
                known.reported = known.state
                changes.append(Verdict(peer, known.state))
        self._ticked_version = self.version
        self._no_timeout_until = self._first_timeout(now + self._suspicion_us)
        return changes

    def _notice_own_stall(self, now: int) -> None:
        gap = now - self._ticked_at
        self._ticked_at = now
        if gap > self._stall_us:
            self._distrust_until = now + self._stall_us
            for known in self._peers.values():
                # A peer that was heard just before this tick must not move into the future.
                known.heard_at = min(now, known.heard_at + gap)

    def _judge(self, known: _Peer, now: int) -> Liveness:
        silence = now - known.heard_at
        if known.state == DOWN or silence >= self._suspicion_us:
            return DOWN
        return SUSPECT if silence >= self._suspect_us else known.state

    # -- adding and removing peers

    def watch(self, peer: str, now: int) -> None:
        """Start watching a peer that joined, unless it is watched already."""
        if peer != self.self_id and peer not in self._peers:
            self._peers[peer] = _Peer(now)
            self.version += 1

    def forget(self, peer: str) -> None:
        """Stop watching a peer that left."""
        self._peers.pop(peer, None)
        self.version += 1

    # -- queries

    def state(self, peer: str) -> Liveness:
        """The peer's state as of the last input. A peer that is not watched is down."""
        if peer == self.self_id:
            return UP
        known = self._peers.get(peer)
        return known.state if known is not None else DOWN

    def silent_us(self, peer: str) -> int:
        """How long the peer had been silent at the last `tick`; 0 if it is not watched."""
        known = self._peers.get(peer)
        return max(0, self._ticked_at - known.heard_at) if known is not None else 0

    def is_up(self, peer: str) -> bool:
        """Whether the peer is up, and not even suspect."""
        return self.state(peer) == UP

    def distrusts_itself(self, now: int) -> bool:
        """Whether this process was paused recently, so that it must neither campaign nor declare a peer
        dead.

        This is already true while the tick that will notice the pause is overdue.
        """
        return now < self._distrust_until or now - self._ticked_at > self._stall_us

    def next_deadline(self) -> int:
        """When `tick` is next due: a state may change, or it is time to check for a pause of this
        process."""
        for known in self._peers.values():
            if known.state != known.reported:
                return self._ticked_at
        return self._first_timeout(self._ticked_at + self._tick_us)

    def _first_timeout(self, latest: int) -> int:
        """When silence first changes a peer's state, or `latest` if that is earlier."""
        first = latest
        for known in self._peers.values():
            if known.state != DOWN:
                timeout = self._suspect_us if known.state == UP else self._suspicion_us
                first = min(first, max(known.heard_at + timeout, self._distrust_until))
        return first
