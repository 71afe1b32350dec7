"""The notice that a drained node gives its load balancers before the map removes it. Pure.

A removed node exits at once, and a balancer needs several failed probes to notice. So a leaving node fails
its readiness probe when all moves are done, and stays a member that forwards requests for `NOTICE_S` more.
It is ready during the moves, because the nodes that leave together may be all that a balancer knows.

Every node keeps this clock, so a new leader of the map's partition continues the notice.
"""

from collections.abc import Callable

from allsource.cluster.membership.cluster_map import ClusterMap, MemberState

NOTICE_S = 10.0
"""Three probes at intervals of 2 s, and time for the result to reach the proxies."""


class Departure:
    """One node's view of the members that are about to be removed."""

    def __init__(self) -> None:
        self.drained: list[str] = []
        """The leaving members, while only their removal remains to be done."""
        self.is_notice_over = False
        self._began: tuple[int, float] | None = None
        """The newest version of the map whose moves were seen to be done, and the time of that."""

    def observe(self, present: ClusterMap, is_settled: Callable[[], bool], now_s: float) -> None:
        """Take in the present state. An election unsettles a group, but does not restart the notice."""
        leaving = [member.id for member in present.members if member.state is MemberState.LEAVING]
        is_done = bool(leaving) and not present.paused and is_settled()
        if self._began is None or self._began[0] != present.version:
            self._began = (present.version, now_s) if is_done else None
        self.is_notice_over = self._began is not None and now_s - self._began[1] >= NOTICE_S
        self.drained = leaving if is_done or (self._began and not self.is_notice_over) else []
