"""A test moves its node's clock forward, and timers fire without waiting."""

from datetime import UTC, datetime, timedelta

import pytest

from allsource import InvalidRequest, NewEvent, Timer, TimerFired
from tests.support.server_fixtures import node_or_store

DAY = timedelta(days=1)


node = node_or_store(partitions=4)


@pytest.fixture
def db(node):
    with node.blocking_client() as client:
        yield client


def set_timer(db, stream, due, name="t"):
    return db.append(
        stream, NewEvent.json("Set", {}), timers=[Timer(name, due, NewEvent.json("Due", name))]
    )


def fired(db, stream):
    return [event for event in db.stream(stream) if event.type == "Due"]


def test_only_the_timers_that_are_due_fire(node, db):
    for stream, due in (("a", DAY), ("b", 2 * DAY), ("c", DAY)):
        set_timer(db, stream, due)
    db.append("c", [], cancel_timers=["t"])
    node.advance(DAY)
    assert [len(fired(db, stream)) for stream in "abc"] == [1, 0, 0]
    with pytest.raises(TimerFired):
        db.append("a", [], cancel_timers=["t"])
    node.advance(DAY)
    assert [len(fired(db, stream)) for stream in "abc"] == [1, 1, 0]


def test_timers_of_many_streams_fire_at_their_due_times(node, db):
    start = node.now()
    for number in range(150, 0, -1):
        set_timer(db, f"s-{number % 100}", start + number * DAY, f"t{number}")
    node.advance(365 * DAY)
    events = [event for number in range(100) for event in fired(db, f"s-{number}")]
    assert len(events) == 150
    assert all(event.json() == f"t{(event.timestamp - start).days}" for event in events)


def test_a_delay_counts_from_the_new_time(node, db):
    node.advance(30 * DAY)
    assert (node.now() - datetime.now(UTC) + DAY / 2).days == 30
    set_timer(db, "a", 2 * DAY)
    node.advance(DAY)
    assert not fired(db, "a")
    node.advance(DAY)
    assert len(fired(db, "a")) == 1


@pytest.mark.parametrize("node", ["node"], indirect=True)
def test_advancing_by_nothing_waits_for_overdue_timers(node, db):
    set_timer(db, "a", node.now() - DAY)
    with node.away():
        node.advance(timedelta())
    assert len(fired(db, "a")) == 1


@pytest.mark.parametrize("delta", [-DAY, 5, None, timedelta.max])
def test_the_clock_moves_only_forward_by_a_timedelta(node, delta):
    with pytest.raises(InvalidRequest):
        node.advance(delta)
