"""A leader dates an entry later than what its writers have seen, within a limit."""

from typing import Any

from allsource.storage.model.clock import AHEAD_MAX_US
from allsource.storage.model.errors import TimestampAhead
from tests.node.appends import append, events
from tests.node.requests.write_path import WritePath


def outcome_of(path: WritePath, after_us: int, request: Any = None) -> Any:
    _, answers = path.ask((request or append(("s", events())))._replace(after_us=after_us))
    path.settle()
    return answers[0]


def test_an_entry_is_later_than_what_any_of_its_writers_has_seen() -> None:
    path = WritePath()
    asked = [path.ask(append(("s", events()))._replace(after_us=us))[1] for us in (0, 7000, 3000, 999)]
    path.settle()
    assert [entry.timestamp_us for entry in path.core.log] == [7001]
    assert [answers[0].timestamp_us for answers in asked] == [7001] * 4


def test_the_wall_clock_counts_only_if_it_is_strictly_later() -> None:
    path = WritePath()
    assert [outcome_of(path, after_us).timestamp_us for after_us in (999, 1000)] == [1000, 1001]


def test_repeated_requests_do_not_move_the_limit() -> None:
    path = WritePath()
    newest_us = outcome_of(path, path.wall_us + AHEAD_MAX_US).timestamp_us
    assert isinstance(outcome_of(path, newest_us + 1), TimestampAhead)
    assert len(path.core.log) == 1


def test_a_partition_in_the_future_takes_its_own_timestamps() -> None:
    path = WritePath()
    path.wall_us = 100 * AHEAD_MAX_US
    newest_us = outcome_of(path, 0).timestamp_us
    path.wall_us = 1000
    assert outcome_of(path, newest_us).timestamp_us == newest_us + 1


def test_a_writer_is_asked_to_wait_only_if_its_timeout_allows_that() -> None:
    path = WritePath()
    limit_us = path.wall_us + AHEAD_MAX_US
    assert "retry_after_ms" not in outcome_of(path, limit_us + 3_000_000).details
    path.wall_us += 1000 * outcome_of(path, limit_us + 2_000_000).details["retry_after_ms"]
    assert outcome_of(path, limit_us + 2_000_000).timestamp_us == limit_us + 2_000_001


def test_a_retry_is_answered_whatever_its_writer_has_seen_since() -> None:
    path, request = WritePath(), append(("s", events()))
    first = outcome_of(path, 0, request)
    again = outcome_of(path, 100 * AHEAD_MAX_US, request)
    assert (again.duplicate, again.timestamp_us) == (True, first.timestamp_us)


def test_an_imported_time_is_exempt() -> None:
    path = WritePath()
    imported = append(("s", events()))._replace(timestamp_us=500)
    assert outcome_of(path, 900, imported).timestamp_us == 500
