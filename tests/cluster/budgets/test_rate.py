"""The token bucket never grants more than its rate, whatever the pattern of requests."""

from hypothesis import given
from hypothesis import strategies as st

from allsource.cluster.budgets.rate import COST_US_MAX, SAVED_US, WAIT_US_MAX, TokenBucket

SECOND = 1_000_000


def test_the_burst_is_limited_to_one_second() -> None:
    rate = TokenBucket(100, 0)
    rate.charge(100, 0)
    assert rate.debt_us(0) == 0
    rate.charge(1, 0)
    assert rate.debt_us(0) == SECOND // 100
    assert rate.debt_us(3600 * SECOND) < 0
    rate.charge(200, 3600 * SECOND)
    assert rate.debt_us(3600 * SECOND) == SECOND


def test_rejected_callers_get_staggered_retry_times() -> None:
    rate = TokenBucket(10, 0)
    rate.charge(20, 0)
    told = [rate.come_again_us(1, 0) for _ in range(5)]
    assert told == [SECOND + n * SECOND // 10 for n in range(5)]
    assert max(rate.come_again_us(1, 0) for _ in range(1000)) == WAIT_US_MAX
    assert rate.debt_us(SECOND) == 0, "who does not come again leaves no debt"


def test_one_request_cannot_block_a_user_for_long() -> None:
    rate = TokenBucket(1, SAVED_US)
    rate.charge(1 << 62, SAVED_US)
    assert rate.debt_us(SAVED_US) == COST_US_MAX - SAVED_US


def test_concurrent_requests_are_each_charged() -> None:
    rate = TokenBucket(10, SAVED_US)
    for _ in range(100):
        rate.charge(100, SAVED_US)
    assert rate.debt_us(SAVED_US) == 1000 * SECOND - SAVED_US


@given(
    per_s=st.integers(1, 10_000),
    asked=st.lists(st.tuples(st.integers(0, 300_000), st.integers(1, 500)), max_size=200),
)
def test_grants_never_exceed_the_rate(per_s: int, asked: list[tuple[int, int]]) -> None:
    """The bound for any period is the burst, plus the rate, plus the one request that caused the debt."""
    rate, now, used, largest = TokenBucket(per_s, 0), 0, 0, 0
    for pause_us, amount in asked:
        now += pause_us
        if rate.debt_us(now) <= 0:
            rate.charge(amount, now)
            used, largest = used + amount, max(largest, amount)
        assert used <= per_s * (now + SAVED_US) / SECOND + largest + len(asked)
