"""The rate limit on audit records: the burst, the sustained rate, and the resulting daily total."""

from allsource.node.audit.trail import AT_ONCE, EVERY_S, record_limiter

DAY_S = 86_400


def us(seconds: float) -> int:
    return round(seconds * 1_000_000)


def test_a_burst_is_allowed_and_then_a_steady_rate() -> None:
    allowance = record_limiter(0)
    assert [allowance.takes(us(5.0)) for _ in range(AT_ONCE + 2)] == [True] * AT_ONCE + [False] * 2
    assert not allowance.takes(us(5.0 + EVERY_S - 0.1))
    assert allowance.takes(us(5.0 + EVERY_S))
    assert not allowance.takes(us(5.0 + EVERY_S))


def test_an_idle_period_restores_the_burst_and_no_more() -> None:
    allowance = record_limiter(0)
    for _ in range(AT_ONCE):
        allowance.takes(us(0.0))
    assert [allowance.takes(us(10.0 * DAY_S)) for _ in range(AT_ONCE + 1)] == [True] * AT_ONCE + [False]


def test_a_day_under_attack_produces_the_documented_number_of_records() -> None:
    allowance = record_limiter(0)
    taken = sum(allowance.takes(us(second)) for second in range(DAY_S + 1) for _ in range(3))
    assert taken == 2_980
