"""Which delays count as pauses, and when they make a node yield."""

import pytest

from allsource.cluster.membership.pauses import PROCESS, SYNC, Pauses

BEAT, SUSPICION, MEMORY = 100, 500, 60_000


class Process:
    def __init__(self):
        self.now, self.pauses = 0, Pauses(SUSPICION, MEMORY, 0)

    def run(self, duration):
        for _ in range(duration // BEAT):
            self.now += BEAT
            self.pauses.beat(self.now)

    def freeze(self, duration, *, deposed=True):
        self.now += duration
        if deposed:
            self.pauses.deposed(self.now)
        self.pauses.beat(self.now)


@pytest.mark.parametrize(
    ("duration", "interval", "yields"),
    [(SUSPICION + 1, MEMORY - BEAT, True), (SUSPICION, BEAT, False), (10 * SUSPICION, MEMORY, False)],
)
def test_only_long_and_frequent_pauses_make_a_node_yield(duration, interval, yields):
    process = Process()
    for _ in range(3):
        assert not process.pauses.should_yield
        process.run(interval)
        process.freeze(duration)
    assert process.pauses.should_yield == yields


def test_pauses_that_cost_no_leadership_are_only_reported():
    process = Process()
    for _ in range(3):
        process.freeze(2 * SUSPICION, deposed=False)
    process.run(10 * SUSPICION)
    process.pauses.deposed(process.now)
    assert (process.pauses.are_repeated, process.pauses.should_yield) == (True, False)


def test_a_pause_during_a_sync_counts_once():
    pauses = Pauses(SUSPICION, MEMORY, 0)
    pauses.synced(10, 2000)
    pauses.beat(2001)
    assert pauses.totals == {PROCESS: 1, SYNC: 0}


def test_waiting_for_disk_space_is_not_a_pause():
    pauses = Pauses(SUSPICION, MEMORY, 0)
    pauses.ignore_until(2000)
    pauses.synced(10, 2010)
    pauses.beat(2020)
    assert pauses.totals == {PROCESS: 0, SYNC: 0}
