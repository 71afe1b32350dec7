"""The rate limit on audit records: the burst, the sustained rate, and the resulting daily total."""

from __future__ import annotations

from allsource.node.audit.rate_limit import AT_ONCE, EVERY_S, RecordLimiter

DAY_S = 86_400


def test_a_burst_is_allowed_and_then_a_steady_rate() -> None:
    allowance = RecordLimiter()
    assert [allowance.takes(5.0) for _ in range(AT_ONCE + 2)] == [True] * AT_ONCE + [False] * 2
    assert not allowance.takes(5.0 + EVERY_S - 0.1)
    assert allowance.takes(5.0 + EVERY_S)
    assert not allowance.takes(5.0 + EVERY_S)


def test_an_idle_period_restores_the_burst_and_no_more() -> None:
    allowance = RecordLimiter()
    for _ in range(AT_ONCE):
        allowance.takes(0.0)
    assert [allowance.takes(10.0 * DAY_S) for _ in range(AT_ONCE + 1)] == [True] * AT_ONCE + [False]


def test_a_day_under_attack_produces_the_documented_number_of_records() -> None:
    allowance = RecordLimiter()
    taken = sum(allowance.takes(float(second)) for second in range(DAY_S + 1) for _ in range(3))
    assert taken == 2_980
