"""The cluster's median wall clock, which dates events and decides when they expire.

An event's timestamp is the time at which its leader accepted it, and timestamps never decrease within a
partition. A leader whose clock briefly jumped a year ahead would thus date all later events of its
partitions a year ahead. To prevent that, each heartbeat carries its sender's time, and a leader whose clock
is more than a few seconds from the median uses the median. The nodes of a machine share its clock, so a
*peer* here is another machine. Otherwise a machine with many processes could outvote all others.

An even number of clocks, such as two of three nodes, has no majority. Of the middle two, the one that
continues the previous median then counts. Without a previous median it is the later one, because retention
deletes an event early if its timestamp is too early. For the same reason, ages are measured by the earlier
one (`earliest`).

A peer's time is stored as an offset from our monotonic clock, so a jump of our wall clock is noticed
immediately, not at the next heartbeat. Network delay makes a peer's clock look late; the tolerance allows
for that. Safety and order never depend on these clocks (RULES.md rule 19).
"""

from typing import NamedTuple

DIFFERENCE_MAX_US = 5_000_000
"""How far the local clock may be from the median and still be used. NTP keeps clocks within milliseconds,
and switching clocks within this tolerance would only make timestamps less accurate."""
DELAY_MAX_US = 500_000
"""How late a heartbeat is assumed to arrive at most. A peer is suspected at about that delay."""
FRESH_US = 30_000_000
"""How long a peer's report counts: long enough for a clock to be corrected, too short for drift to
matter."""


class _ClockReport(NamedTuple):
    """A peer's report of its time."""

    base_us: int
    """Its wall clock minus our monotonic clock."""
    heard_us: int


class ClusterClock:
    """Chooses event timestamps from this node's clock and its peers'. Times are microseconds: `wall_us`
    since 1970, `now` of a monotonic clock."""

    def __init__(self) -> None:
        self._peers: dict[str, _ClockReport] = {}
        self._median: int | None = None
        """The last median of several clocks, minus our monotonic clock."""

    def record_peer_time(self, peer: str, peer_wall_us: int, now: int) -> None:
        """Record the time in a peer's heartbeat."""
        self._peers[peer] = _ClockReport(peer_wall_us - now, now)

    def _bases(self, wall_us: int, now: int) -> list[int]:
        """This node's clock and the recently reported ones, ascending."""
        fresh = [reading.base_us for reading in self._peers.values() if now - reading.heard_us <= FRESH_US]
        return sorted([wall_us - now, *fresh])

    def difference(self, wall_us: int, now: int) -> int:
        """How far this node's clock is ahead of the median of the recent reports and itself."""
        own_base, bases, previous = wall_us - now, self._bases(wall_us, now), self._median
        if len(bases) == 1:
            return 0 if previous is None else min(0, own_base - previous)
        earlier, median = bases[(len(bases) - 1) // 2], bases[len(bases) // 2]
        is_disputed = median - earlier > DIFFERENCE_MAX_US
        if is_disputed and previous is not None and previous - earlier < median - previous:
            median = earlier
        self._median = median
        return own_base - median

    def earliest(self, wall_us: int, now: int) -> int:
        """A time that has passed even if one clock is wrong; 0 if no peer's clock is known."""
        bases = self._bases(wall_us, now)
        return 0 if len(bases) == 1 else now + bases[(len(bases) - 1) // 2]

    def peer_differences(self, wall_us: int, now: int) -> dict[str, int]:
        """How far each recently heard peer's clock is ahead of that median."""
        median = wall_us - now - self.difference(wall_us, now)
        return {
            peer: reading.base_us - median
            for peer, reading in self._peers.items()
            if now - reading.heard_us <= FRESH_US
        }

    def lag(self, wall_us: int, now: int) -> int:
        """How far `time` may be behind the true time. A timer's delay must not count from before that.

        Where the median is more credible than this node's clock, it allows for the median's network delay.
        """
        difference = self.difference(wall_us, now)
        if abs(difference) > DIFFERENCE_MAX_US:
            return DELAY_MAX_US
        return 0 if difference >= 0 else -difference + min(-difference, DELAY_MAX_US)

    def time(self, wall_us: int, now: int) -> int:
        """The timestamp for new events: this node's time, or the median if the two are too far apart."""
        difference = self.difference(wall_us, now)
        return wall_us if abs(difference) <= DIFFERENCE_MAX_US else wall_us - difference
