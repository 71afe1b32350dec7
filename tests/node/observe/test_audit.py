"""Which user actions are audited, and how often. Each audit log line is also stored as a record."""

from collections.abc import Mapping

import structlog
from structlog.testing import LogCapture

from allsource.node.observe.audit import ADDRESSES_MAX, OTHERS, QUIET_S, Audit


class Case:
    def __init__(self) -> None:
        self.now = 0.0
        self.log = LogCapture()
        self.kept: list[tuple[str, Mapping[str, object]]] = []
        logger = structlog.wrap_logger(None, processors=[self.log])
        self.audit = Audit(logger, lambda kind, facts: self.kept.append((kind, facts)), lambda: self.now)

    def lines(self) -> list[dict[str, object]]:
        """The log lines, in the format of the records."""
        return [
            {k: v for k, v in one.items() if k not in ("event", "log_level")} for one in self.log.entries
        ]


def test_an_action_produces_a_log_line_and_a_record() -> None:
    case = Case()
    case.audit.acted("ada", "10.0.0.7", "remove n3", "done")
    case.audit.acted("", "", "reload users", "faulty", fault="line 1")
    assert [kind for kind, _ in case.kept] == ["ActDone", "ActFailed"]
    assert case.kept[1][1] == {
        "who": "(nobody)", "address": "", "what": "reload users", "result": "faulty", "fault": "line 1"
    }  # fmt: skip
    assert case.lines() == [facts for _, facts in case.kept]


def test_log_lines_about_a_rejected_address_are_rate_limited() -> None:
    case = Case()
    for _ in range(5):
        case.audit.on_rejected("eve", "10.6.6.6", "connect", "wrong key or token")
    case.now += QUIET_S
    case.audit.on_rejected("eve", "10.6.6.6", "connect", "wrong key or token")
    assert [(kind, facts["times"]) for kind, facts in case.kept] == [("TurnedAway", 1), ("TurnedAway", 5)]
    assert case.lines() == [facts for _, facts in case.kept]


def test_many_addresses_share_a_line() -> None:
    case = Case()
    for number in range(ADDRESSES_MAX + 50):
        case.audit.on_rejected("", f"10.0.{number // 256}.{number % 256}", "connect", "no token")
    assert len(case.kept) == ADDRESSES_MAX + 1
    assert case.kept[-1][1]["address"] == OTHERS
