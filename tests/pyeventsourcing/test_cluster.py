"""An application on a cluster that responds late or not at all."""

from collections.abc import Iterator
from contextlib import suppress

import pytest

from allsource.eventsourcing import AllsourceProcessRecorder
from allsource.eventsourcing.library import IntegrityError, OperationalError
from allsource.eventsourcing.sharing import Lease
from allsource.testing.node import MemoryNode
from tests.pyeventsourcing.events import stored, tracking
from tests.support.server_fixtures import memory_node

pytestmark = pytest.mark.long


node = memory_node()


@pytest.fixture
def recorders(node: MemoryNode) -> Iterator[tuple[AllsourceProcessRecorder, AllsourceProcessRecorder]]:
    """Two recorders: one with a short timeout and one with a long timeout."""
    address = f"allsource://{node.address}?secret={node.secret}"
    leases = [Lease(f"{address}&timeout_s={timeout_s}") for timeout_s in (1, 60)]
    hasty, patient = (AllsourceProcessRecorder(lease, "Shop") for lease in leases)
    while True:  # on a busy machine, connecting may take longer than this timeout
        with suppress(OperationalError):
            assert hasty.max_notification_id() is None
            break
    yield hasty, patient
    for lease in leases:
        lease.close()


@pytest.mark.parametrize("happened", [True, False])
def test_an_append_without_a_response_is_recorded_once(
    node: MemoryNode, recorders: tuple[AllsourceProcessRecorder, AllsourceProcessRecorder], happened: bool
) -> None:
    hasty, patient = recorders
    node.leave_next_append_unknown(stored=happened)
    assert hasty.insert_events([stored("a", 1), stored("b", 1)], tracking=tracking("Up", 5)) == [1, 2]
    node.leave_next_append_unknown(stored=happened)
    hasty.insert_tracking(tracking("Up", 6))
    assert (patient.max_notification_id(), patient.max_tracking_id("Up")) == (2, 6)
    with pytest.raises(IntegrityError):
        patient.insert_tracking(tracking("Up", 6))


def test_an_unreachable_cluster_is_an_operational_error(
    node: MemoryNode, recorders: tuple[AllsourceProcessRecorder, AllsourceProcessRecorder]
) -> None:
    hasty, patient = recorders
    assert hasty.insert_events([stored("a", 1)]) == [1]
    with node.away(), pytest.raises(OperationalError):
        hasty.select_events("a")
    assert patient.insert_events([stored("a", 2)]) == [2]
