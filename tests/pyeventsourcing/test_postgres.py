"""The library's recorders on a PostgreSQL database that other processes may share."""

from collections.abc import Iterator

import pytest

from allsource.eventsourcing import AllsourceProcessRecorder
from allsource.eventsourcing.library import IntegrityError
from allsource.eventsourcing.sharing import Lease
from tests.pyeventsourcing.events import stored, tracking

pytestmark = pytest.mark.postgres


@pytest.fixture
def recorders(postgres_url: str) -> Iterator[list[AllsourceProcessRecorder]]:
    """Recorders that look like two processes to the database: each address has its own repository."""
    leases = [Lease(postgres_url), Lease(postgres_url.replace("postgresql:", "postgres:"))]
    yield [AllsourceProcessRecorder(lease, "Shop") for lease in leases]
    for lease in leases:
        lease.close()


def test_two_processes_record_and_subscribe_to_one_application(
    recorders: list[AllsourceProcessRecorder],
) -> None:
    one, other = recorders
    with other.subscribe() as subscription:
        assert one.insert_events([stored("a", 1), stored("b", 1), stored("a", 2)]) == [1, 2, 3]
        assert [next(subscription).originator_id for _ in range(3)] == ["a", "b", "a"]
    assert other.insert_events([stored("a", 3)], tracking=tracking("Up", 1)) == [4]
    with pytest.raises(IntegrityError):
        one.insert_events([stored("a", 3)])
    with pytest.raises(IntegrityError):
        one.insert_events([stored("a", 4)], tracking=tracking("Up", 1))
    assert one.insert_events([stored("a", 4)], tracking=tracking("Up", 2)) == [5]
    assert [event.originator_version for event in other.select_events("a", gt=1)] == [2, 3, 4]
    assert [event.originator_version for event in other.select_events("a", desc=True, lte=9, limit=2)] == [
        4,
        3,
    ]
    assert (one.max_notification_id(), other.max_tracking_id("Up")) == (5, 2)
