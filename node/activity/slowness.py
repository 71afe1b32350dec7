"""Decides whether this node's disk, or its link to a peer, is slow.

Each interval gives one sample of each. A process that lacks CPU time also sees late syncs and echoes, so
the lateness of regular events is deducted: of this node's timer, and for a link also of the peer's
heartbeats. A long link delays all heartbeats equally, and so leaves them regular.
"""

from collections import Counter, deque
from collections.abc import Mapping

from allsource.cluster.membership.status import ClusterWarning

SLOW_SYNC_US = 100_000
SLOW_LINK_US = 200_000
"""The limit of a round trip, unless two fifths of the suspicion timeout are more."""

SAMPLES = 10
_BEGINS_AT, _ENDS_AT = 8, 4
"""How many of the last samples exceed the limit when a warning begins, and when it ends."""
MEMORY_US = 300_000_000
"""How long a sample counts. An idle disk gives no new ones."""
_WAITS_FOR_CPU = 4
"""About how often a sync or an echo waits for a busy process."""


class _Samples:
    """The latest samples of one disk or link."""

    def __init__(self) -> None:
        self._exceeded: deque[tuple[int, bool]] = deque(maxlen=SAMPLES)
        self.is_slow = False

    def update(self, took_us: int, limit_us: int, now: int) -> None:
        if took_us:
            self._exceeded.append((now, took_us > limit_us))
        count = sum(exceeded for at, exceeded in self._exceeded if now - at < MEMORY_US)
        self.is_slow = count > _ENDS_AT if self.is_slow else count >= _BEGINS_AT


class SlownessWatch:
    """Judges one node's disk and links, once per interval."""

    def __init__(self, node_id: str, *, heartbeat_us: int, suspicion_us: int, now: int) -> None:
        self._node_id = node_id
        self._heartbeat_us = heartbeat_us
        self._slow_link_us = max(SLOW_LINK_US, suspicion_us * 2 // 5)
        self._measured_at = now
        self._beats: Counter[str] = Counter()
        self._disk = _Samples()
        self._links: dict[str, _Samples] = {}

    def record_beat(self, node: str) -> None:
        """A peer's heartbeat has arrived, or this node's timer has fired."""
        self._beats[node] += 1

    def measure(self, sync_us: int, round_trips_us: Mapping[str, int], now: int) -> None:
        """End an interval, with its median sync and the round trip to each peer that is not down. A time
        of 0 is unknown."""
        own_wait_us = self._cpu_wait_us(self._node_id, now)
        self._disk.update(sync_us, SLOW_SYNC_US + own_wait_us, now)
        self._links = {peer: self._links.get(peer) or _Samples() for peer in round_trips_us}
        for peer, link in self._links.items():
            wait_us = max(own_wait_us, self._cpu_wait_us(peer, now))
            link.update(round_trips_us[peer], self._slow_link_us + wait_us, now)
        self._measured_at = now
        self._beats.clear()

    def _cpu_wait_us(self, node: str, now: int) -> int:
        # One more, because an interval can end just before a punctual beat.
        period_us = (now - self._measured_at) // (self._beats[node] + 1)
        return _WAITS_FOR_CPU * max(0, period_us - self._heartbeat_us)

    @property
    def is_disk_slow(self) -> bool:
        """Whether this node's syncs are slow."""
        return self._disk.is_slow

    def slow_peers(self) -> list[str]:
        """The peers to which the link is slow."""
        return sorted(peer for peer, link in self._links.items() if link.is_slow)

    def warnings(self) -> list[ClusterWarning]:
        """None of them fails a check. Both ends of a link use the same words, so that it is shown once."""
        disk = ClusterWarning(
            kind="disk",
            message=f"{self._node_id} has a slow disk: most syncs take over {SLOW_SYNC_US // 1000} ms",
            advice="Appends can wait that long. Check its disk or its database server for throttling and"
            " other load.",
        )
        links = [
            ClusterWarning(
                kind="link",
                message=f"{' and '.join(sorted((self._node_id, peer)))} have a slow link: most round trips"
                f" take over {self._slow_link_us // 1000} ms",
                advice="Check the network. If the distance explains it, raise suspicion_timeout to three"
                " round trips.",
            )
            for peer in self.slow_peers()
        ]
        return [disk, *links] if self.is_disk_slow else links
