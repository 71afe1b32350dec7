"""The pace of a queue: believed while it is all that a node can do."""

from __future__ import annotations

from allsource.node.requests.write.service_rate import WINDOW_US, ServiceRate


def serve(pace: ServiceRate, count: int, left: int, windows: int = 4, now: int = 0) -> None:
    for window in range(windows):
        pace.served(count if window else 0, left, now + window * WINDOW_US)


def test_nothing_is_known_in_the_beginning_and_nothing_waits() -> None:
    assert ServiceRate().wait_us(1_000_000) == 0


def test_a_queue_that_is_longer_than_a_window_tells_how_long_it_takes() -> None:
    pace = ServiceRate()
    serve(pace, 500, 2000)
    assert pace.wait_us(2000) == 4 * WINDOW_US


def test_a_short_queue_tells_nothing() -> None:
    pace = ServiceRate()
    serve(pace, 500, 2000)
    serve(pace, 500, 400, now=10 * WINDOW_US)
    assert pace.wait_us(100_000) == 0


def test_an_empty_queue_ends_what_was_known_at_once() -> None:
    pace = ServiceRate()
    serve(pace, 500, 2000)
    pace.served(10, 0, 4 * WINDOW_US)
    assert pace.wait_us(100_000) == 0


def test_a_pause_in_which_nothing_is_served_makes_the_window_longer() -> None:
    """A sync that takes a second is in the pace, but a single late look is no standstill."""
    pace = ServiceRate()
    pace.served(0, 2000, 0)
    pace.served(0, 2000, 10 * WINDOW_US)
    assert pace.wait_us(2000) == 0
    for end in (20, 40):
        assert pace.wait_us(2000) == 0
        pace.served(1000, 2000, end * WINDOW_US)
    assert pace.wait_us(2000) == 40 * WINDOW_US


def test_a_crowd_behind_little_work_is_not_judged_by_that() -> None:
    pace = ServiceRate()
    pace.served(1, 1, 0)
    for end in range(1, 4):
        pace.served(2, 1, end * WINDOW_US - 2)
        pace.served(0, 1300, end * WINDOW_US - 1)
        pace.served(1, 1299, end * WINDOW_US)
        assert pace.wait_us(1299) == 0
        pace.served(1298, 1, end * WINDOW_US + 1)


def test_the_first_one_behind_a_long_turn_does_not_tell_the_pace() -> None:
    pace = ServiceRate()
    serve(pace, 500, 2000)
    pace.served(1, 2000, 5 * WINDOW_US)
    assert pace.wait_us(2000) == 4 * WINDOW_US


def test_the_pace_follows_what_happens() -> None:
    pace = ServiceRate()
    serve(pace, 500, 2000)
    serve(pace, 100, 2000, windows=12, now=10 * WINDOW_US)
    assert 15 * WINDOW_US < pace.wait_us(2000) < 21 * WINDOW_US
