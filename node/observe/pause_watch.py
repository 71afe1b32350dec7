"""Reports a node's own pauses and slow syncs in its log and its status."""

from collections.abc import Iterator

from structlog.typing import FilteringBoundLogger

from allsource.cluster.consensus.multiraft import MultiRaft
from allsource.cluster.membership.pauses import MEMORY_US, PROCESS, SYNC
from allsource.cluster.membership.registry import Readiness
from allsource.cluster.membership.status import ClusterWarning
from allsource.storage.model.printable import pluralize

_NOUNS = {PROCESS: "pause", SYNC: "slow sync"}
_ADVICE = {
    PROCESS: "Check its machine for CPU limits, overload and swapping.",
    SYNC: "Check its disk or its database server.",
}
_YIELDS = f"Other nodes lead in its place until {MEMORY_US // 60_000_000} minutes after the last one."


class PauseWatch:
    """Logs what the core has counted and decided since the last poll."""

    def __init__(self, core: MultiRaft, log: FilteringBoundLogger) -> None:
        self._core = core
        self._log = log
        self._logged = dict(core.pauses.totals)
        self._yielded = False

    def poll(self) -> None:
        """Must be called regularly."""
        pauses = self._core.pauses
        for cause, total in pauses.totals.items():
            if total > self._logged[cause]:
                self._logged[cause] = total
                self._log.warning(
                    f"this node had a {_NOUNS[cause]} that exceeded suspicion_timeout",
                    ms=pauses.latest_us[cause] // 1000,
                    advice=_ADVICE[cause],
                )
        if _yields(self._core) and not self._yielded:
            self._yielded = True
            self._log.warning("this node pauses repeatedly; transferring leadership to other nodes")
        elif self._yielded and not pauses.should_yield:
            self._yielded = False
            self._log.info("this node no longer pauses, and may lead again")


def pause_warnings(core: MultiRaft) -> Iterator[ClusterWarning]:
    """A warning during a series of pauses. It fails `status --check` once a pause has caused a failover."""
    if core.pauses.are_repeated:
        series = sorted(core.pauses.series.items())
        counts = " and ".join(pluralize(count, _NOUNS[cause]) for cause, count in series)
        advice = [_ADVICE[cause] for cause, _ in series]
        yield ClusterWarning(
            kind="pauses",
            message=f"{core.node_id} has recently had {counts} that exceeded suspicion_timeout",
            advice=" ".join([_YIELDS, *advice] if _yields(core) else advice),
            fails_check=core.pauses.should_yield,
        )


def _yields(core: MultiRaft) -> bool:
    return core.pauses.should_yield and core.registry.readiness(core.node_id) is Readiness.PAUSES
