"""A lasting or flapping condition produces few log lines."""

from allsource.node.observe.log_backoff import LONGEST_US, RESET_AFTER_US, LogBackoff, Throttle

SECOND = 1_000_000


class Clock:
    now = 5 * SECOND

    def __call__(self) -> int:
        return self.now


def lines(reminder: LogBackoff, clock: Clock, seconds: int) -> list[int]:
    """The seconds at which a condition that occurs four times a second is logged."""
    found = []
    for quarter in range(4 * seconds):
        if reminder.holds():
            found.append(quarter // 4)
        clock.now += SECOND // 4
    return found


def test_a_condition_is_logged_immediately_and_then_at_growing_intervals() -> None:
    clock = Clock()
    reminder = LogBackoff(clock)
    assert lines(reminder, clock, 40) == [0, 1, 3, 7, 15, 31]
    assert len(lines(reminder, clock, 24 * 3600)) < 24 * 3600 * SECOND // LONGEST_US + 8


def test_the_backoff_resets_after_a_quiet_period() -> None:
    clock = Clock()
    reminder = LogBackoff(clock)
    lines(reminder, clock, 40)
    clock.now += RESET_AFTER_US
    assert lines(reminder, clock, 4) == [0, 1, 3]


def test_a_throttle_reports_the_suppressed_occurrences_of_each_key() -> None:
    now = 0
    throttle = Throttle(10, lambda: now)
    assert [throttle.count(key) for key in "aaba"] == [1, 0, 1, 0]
    now = 9
    assert throttle.count("a") == 0
    now = 10
    assert [throttle.count(key) for key in "aab"] == [4, 0, 1]


def test_pruning_a_throttle_keeps_recent_keys_and_the_named_one() -> None:
    now = 0
    throttle = Throttle(10, lambda: now)
    for key in ("old", "named", "named"):
        throttle.count(key)
    now = 10
    throttle.count("recent")
    throttle.prune(keep="named")
    assert throttle.keys.keys() == {"named", "recent"}
    assert throttle.count("named") == 2
