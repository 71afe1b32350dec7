"""The request inbox limits a connection's requests in flight, and loses none."""

from collections.abc import Callable

from allsource.cluster.budgets.fair_share import FairShares
from allsource.cluster.budgets.request_inbox import BATCH_MAX, RequestInbox
from allsource.cluster.budgets.time_slices import TimeSlices
from allsource.cluster.protocol.requests import DescribeCluster, Ping, Pong
from allsource.storage.model.errors import InvalidRequest, Overloaded
from tests.support.request_inbox import READ, TIMEOUT_MS, Connection, frame

BUDGET_US = 1_000_000


class Loop:
    """An event loop that the test steps by hand."""

    def __init__(self) -> None:
        self.callbacks: list[Callable[[], None]] = []
        self.scheduler = TimeSlices(self.callbacks.append, lambda: 0, BUDGET_US)

    def run(self) -> None:
        while self.callbacks:
            callbacks, self.callbacks[:] = list(self.callbacks), []
            for callback in callbacks:
                callback()


def test_dispatch_stops_at_the_in_flight_limit() -> None:
    connection, loop = Connection(), Loop()
    intake = RequestInbox(connection, loop.scheduler, in_flight_max=2)
    intake.take_frames([frame(5)])
    loop.run()
    assert connection.handed_over == [1, 2]
    assert not connection.reads
    for answered in range(1, 6):
        intake.reply(0, Pong())
        loop.run()
        assert connection.handed_over == list(range(1, min(answered + 2, 5) + 1))
    assert connection.reads


def test_queued_frames_resume_when_the_limit_falls_on_a_frame_boundary() -> None:
    connection, loop = Connection(), Loop()
    intake = RequestInbox(connection, loop.scheduler, in_flight_max=2)
    intake.take_frames([frame(2), frame(2), frame(1)])
    loop.run()
    for _ in range(5):
        assert 1 <= intake.in_flight <= 2
        intake.reply(0, Pong())
        loop.run()
    assert connection.handed_over == [1, 2, 3, 4, 5]
    assert connection.reads
    assert intake.held_bytes == 0


def test_dispatch_pauses_while_a_connection_does_not_read_its_responses() -> None:
    connection, loop = Connection(), Loop()
    connection.takes_answers = False
    intake = RequestInbox(connection, loop.scheduler, in_flight_max=2)
    intake.take_frames([frame(1)])
    loop.run()
    assert connection.handed_over == []
    connection.takes_answers = True
    intake.go_on()
    loop.run()
    assert connection.handed_over == [1]


def test_a_peer_has_no_in_flight_limit() -> None:
    connection, loop = Connection(), Loop()
    connection.takes_answers = False
    intake = RequestInbox(connection, loop.scheduler, in_flight_max=None)
    intake.take_requests([(number, TIMEOUT_MS, READ) for number in range(40)])
    loop.run()
    assert connection.handed_over == list(range(40))
    connection.reads = False
    intake.take_requests([(40, TIMEOUT_MS, READ)])
    loop.run()
    assert not connection.reads, "its socket waits for other reasons"


def test_a_frame_is_dispatched_in_bounded_batches() -> None:
    connection, loop = Connection(), Loop()
    RequestInbox(connection, loop.scheduler, in_flight_max=1000).take_frames([frame(2 * BATCH_MAX + 3)])
    assert connection.batches == [BATCH_MAX, BATCH_MAX, 3]


def test_a_ping_or_a_description_is_a_batch_of_its_own() -> None:
    """Requests cannot hide from the user's window behind one, and each gets a backpressure check."""
    connection, loop = Connection(), Loop()
    asked = [Ping(), READ, READ, DescribeCluster(), DescribeCluster(), READ]
    intake = RequestInbox(connection, loop.scheduler, in_flight_max=1000)
    intake.take_requests([(number, TIMEOUT_MS, one) for number, one in enumerate(asked)])
    assert connection.batches == [1, 2, 1, 1, 1]


def test_invalid_and_overdue_requests_fail_without_their_batch() -> None:
    connection, now, soon = Connection(), [0], []
    intake = RequestInbox(connection, TimeSlices(soon.append, lambda: now[0], BUDGET_US), in_flight_max=9)
    connection.takes_answers = False
    intake.take_requests([(1, 50, READ), (2, 0, InvalidRequest("no")), (3, 9, READ), (4, 10, READ)])
    now[0], connection.takes_answers = 10_000, True
    intake.go_on()
    assert connection.handed_over == [1, 4]
    assert {key: type(one) for key, one in connection.answers.items()} == {2: InvalidRequest, 3: Overloaded}
    assert intake.in_flight == 2


def test_the_users_slots_return_with_the_write_or_when_the_connection_ends() -> None:
    connection, loop, share = Connection(), Loop(), FairShares(lambda: 0, lambda: 0).of("orders")
    intake = RequestInbox(connection, loop.scheduler, 9, share)
    intake.take_frames([frame(4)])
    intake.reply(1, Pong())
    intake.settle()
    assert share.in_flight == 3
    intake.reply(2, Pong())
    intake.forget()
    intake.reply(3, Pong())
    intake.settle()
    assert share.in_flight == 0
