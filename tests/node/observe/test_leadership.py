"""Leadership changes are logged in order, with one line for many partitions."""

import re
from collections.abc import Callable

import structlog
from structlog.testing import LogCapture

from allsource.node.observe.leadership import WINDOW_S, LeadershipLog
from tests.node.members import Cluster, until


class FakeLogAndClock:
    """A fake log and a fake clock."""

    def __init__(self) -> None:
        self.lines: list[tuple[str, list[int], str]] = []
        self.timers: list[Callable[[], None]] = []
        self.news = LeadershipLog(self._say, self._later)

    def _say(self, event: str, /, *, partitions: list[int], terms: str) -> None:
        self.lines.append((event, partitions, terms))

    def _later(self, seconds: float, action: Callable[[], None]) -> None:
        assert seconds == WINDOW_S
        self.timers.append(action)

    def pass_time(self) -> None:
        self.timers.pop(0)()


def test_many_partitions_share_a_line() -> None:
    told = FakeLogAndClock()
    for partition in (6, 0, 3):
        told.news.changed(partition, 2, gained=True)
    assert (told.lines, len(told.timers)) == ([], 1)
    told.pass_time()
    assert told.lines == [("leads 3 partitions", [0, 3, 6], "2")]
    told.news.changed(9, 7, gained=True)
    told.pass_time()
    assert told.lines[1:] == [("leads 1 partition", [9], "7")]


def test_gains_and_losses_are_logged_in_order() -> None:
    told = FakeLogAndClock()
    told.news.changed(1, 2, gained=True)
    told.news.changed(2, 4, gained=True)
    told.news.changed(1, 3, gained=False)
    assert told.lines == [("leads 2 partitions", [1, 2], "2-4")]
    told.pass_time()
    assert len(told.lines) == 1, "the second window is still open"
    told.pass_time()
    assert told.lines[1:] == [("no longer leads 1 partition", [1], "3")]


def test_shutdown_logs_pending_changes_immediately() -> None:
    told = FakeLogAndClock()
    told.news.changed(1, 2, gained=False)
    told.news.tell()
    told.news.tell()
    told.pass_time()
    assert told.lines == [("no longer leads 1 partition", [1], "2")]


async def test_a_starting_node_logs_its_leaderships_in_a_few_lines() -> None:
    """Guards against one line per partition. On a busy machine, the elections finish at different times."""

    def counts() -> list[int]:
        told = [re.match(r"leads (\d+) partition", one["event"]) for one in heard.entries]
        return [int(found[1]) for found in told if found]

    heard = LogCapture()
    async with Cluster(1, partitions=32) as cluster:
        everything = structlog.make_filtering_bound_logger(0)
        cluster.log = structlog.wrap_logger(None, processors=[heard], wrapper_class=everything)
        cluster.kill("n1")
        cluster.start("n1")
        await until(lambda: sum(counts()) == 32)
        assert len(counts()) <= 8
