"""How many records there may be: some at once, then one now and then, and what that makes in a day."""

from __future__ import annotations

from allsource.node.audit.rate_limit import AT_ONCE, EVERY_S, RecordLimiter

DAY_S = 86_400


def test_some_may_come_at_once_and_then_one_now_and_then() -> None:
    allowance = RecordLimiter()
    assert [allowance.takes(5.0) for _ in range(AT_ONCE + 2)] == [True] * AT_ONCE + [False] * 2
    assert not allowance.takes(5.0 + EVERY_S - 0.1)
    assert allowance.takes(5.0 + EVERY_S)
    assert not allowance.takes(5.0 + EVERY_S)


def test_a_quiet_time_gives_all_of_it_back_and_no_more() -> None:
    allowance = RecordLimiter()
    for _ in range(AT_ONCE):
        allowance.takes(0.0)
    assert [allowance.takes(10.0 * DAY_S) for _ in range(AT_ONCE + 1)] == [True] * AT_ONCE + [False]


def test_a_day_under_attack_has_as_many_as_the_page_says() -> None:
    allowance = RecordLimiter()
    taken = sum(allowance.takes(float(second)) for second in range(DAY_S + 1) for _ in range(3))
    assert taken == 2_980
