"""A writer's clock, and the timestamp that travels outside the tuple of a result."""

import copy
import pickle

from allsource.storage.model.answers import AppendResult
from allsource.storage.model.clock import AHEAD_MAX_US, HybridClock, too_far_ahead
from allsource.storage.model.errors import EventIdConflict

NOW_US, HOUR_US = 10**15, 3600 * 10**6


def test_a_result_stays_a_tuple_of_seven_and_its_copies_keep_the_timestamp() -> None:
    result = AppendResult(3, 17, 1, 1, (), False, timestamp_us=9)
    assert (len(result), result, AppendResult(*result).timestamp_us) == (7, (3, 17, 1, 1, (), False, 0), 0)
    copies = [result._replace(duplicate=True), copy.deepcopy(result), pickle.loads(pickle.dumps(result))]
    assert [(type(other), other.timestamp_us) for other in copies] == [(AppendResult, 9)] * 3


def test_rejected_timestamps_are_ignored_only_until_time_has_caught_up() -> None:
    steady_s = 50.0
    clock = HybridClock(lambda: steady_s)
    clock.advance(NOW_US + HOUR_US)
    clock.learn_from(too_far_ahead(0, clock.seen_us, NOW_US))
    clock.advance(NOW_US + HOUR_US + 1)
    assert clock.seen_us == NOW_US
    clock.advance(NOW_US + AHEAD_MAX_US)
    assert clock.seen_us == NOW_US + AHEAD_MAX_US
    steady_s += 3600
    clock.advance(NOW_US + HOUR_US + 1)
    assert clock.seen_us == NOW_US + HOUR_US + 1


def test_a_late_rejection_and_a_request_to_wait_take_nothing_back() -> None:
    clock = HybridClock(float)
    clock.advance(NOW_US + 100)
    clock.learn_from(too_far_ahead(0, NOW_US + HOUR_US, NOW_US))
    clock.learn_from(too_far_ahead(0, NOW_US + 100, NOW_US - AHEAD_MAX_US, wait_max_us=1000))
    assert clock.seen_us == NOW_US + 100


def test_a_conflict_that_confirms_stored_events_advances_the_clock() -> None:
    clock = HybridClock(float)
    clock.learn_from(EventIdConflict("", stored=[[0, 1, 1, 0]], timestamp_us=NOW_US))
    assert clock.seen_us == NOW_US


def test_only_the_one_partition_of_the_newest_timestamp_may_repeat_it() -> None:
    clock = HybridClock(float)
    clock.advance(NOW_US, 3)
    assert (clock.after_us(3), clock.after_us(4)) == (0, NOW_US)
    clock.advance(NOW_US, 4)
    assert (clock.after_us(3), clock.after_us(4)) == (NOW_US, NOW_US)
