"""`ServiceRate`: the measured rate of a queue, which is trusted only while the node is saturated."""

from allsource.node.requests.queue import WINDOW_US, ServiceRate


def serve(pace: ServiceRate, count: int, left: int, windows: int = 4, now: int = 0) -> None:
    for window in range(windows):
        pace.served(count if window else 0, left, now + window * WINDOW_US)


def test_the_initial_wait_estimate_is_zero() -> None:
    assert ServiceRate().wait_us(1_000_000) == 0


def test_a_queue_longer_than_a_window_gives_a_wait_estimate() -> None:
    pace = ServiceRate()
    serve(pace, 500, 2000)
    assert pace.wait_us(2000) == 4 * WINDOW_US


def test_a_short_queue_gives_no_estimate() -> None:
    pace = ServiceRate()
    serve(pace, 500, 2000)
    serve(pace, 500, 400, now=10 * WINDOW_US)
    assert pace.wait_us(100_000) == 0


def test_an_empty_queue_resets_the_estimate_at_once() -> None:
    pace = ServiceRate()
    serve(pace, 500, 2000)
    pace.served(10, 0, 4 * WINDOW_US)
    assert pace.wait_us(100_000) == 0


def test_a_pause_in_which_nothing_is_served_makes_the_window_longer() -> None:
    """A sync that takes a second counts towards the rate, but a single late sample is not a stall."""
    pace = ServiceRate()
    pace.served(0, 2000, 0)
    pace.served(0, 2000, 10 * WINDOW_US)
    assert pace.wait_us(2000) == 0
    for end in (20, 40):
        assert pace.wait_us(2000) == 0
        pace.served(1000, 2000, end * WINDOW_US)
    assert pace.wait_us(2000) == 40 * WINDOW_US


def test_a_burst_after_light_load_is_not_judged_by_the_earlier_rate() -> None:
    pace = ServiceRate()
    pace.served(1, 1, 0)
    for end in range(1, 4):
        pace.served(2, 1, end * WINDOW_US - 2)
        pace.served(0, 1300, end * WINDOW_US - 1)
        pace.served(1, 1299, end * WINDOW_US)
        assert pace.wait_us(1299) == 0
        pace.served(1298, 1, end * WINDOW_US + 1)


def test_the_first_request_after_a_long_iteration_does_not_set_the_rate() -> None:
    pace = ServiceRate()
    serve(pace, 500, 2000)
    pace.served(1, 2000, 5 * WINDOW_US)
    assert pace.wait_us(2000) == 4 * WINDOW_US


def test_the_rate_adapts_to_changes() -> None:
    pace = ServiceRate()
    serve(pace, 500, 2000)
    serve(pace, 100, 2000, windows=12, now=10 * WINDOW_US)
    assert 15 * WINDOW_US < pace.wait_us(2000) < 21 * WINDOW_US
