"""A lasting or flapping condition produces few log lines."""

from __future__ import annotations

from allsource.node.observe.log_backoff import LONGEST_US, RESET_AFTER_US, LogBackoff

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
