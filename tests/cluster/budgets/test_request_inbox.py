"""The request inbox limits a connection's requests in flight, and loses none."""

from __future__ import annotations

from collections.abc import Callable
from itertools import count

from allsource.cluster.budgets.request_inbox import Payload, RequestInbox
from allsource.cluster.budgets.time_slices import TimeSlices
from allsource.cluster.protocol.codec import RequestItem
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.requests import DescribeCluster

TIMEOUT_MS = 1_000
BUDGET_US = 1_000_000


class Connection:
    """Decodes a frame of n bytes to n requests, and records those that are dispatched."""

    def __init__(self) -> None:
        self.closing = False
        self.takes_answers = True
        self.reads = True
        self.handed_over: list[int] = []
        self._ids = count(1)

    def accepts_responses(self) -> bool:
        return self.takes_answers

    def requests_in(self, payload: Payload) -> list[RequestItem]:
        return [(next(self._ids), TIMEOUT_MS, DescribeCluster()) for _ in payload]

    def hand_over(self, item: RequestItem, waited_ms: int) -> None:
        self.handed_over.append(item[0])

    def fail(self, error: ProtocolError) -> None:
        raise error

    def read(self, reads: bool) -> None:
        self.reads = reads


class Loop:
    """An event loop that the test steps by hand."""

    def __init__(self) -> None:
        self.callbacks: list[Callable[[], None]] = []
        self.turns = TimeSlices(self.callbacks.append, lambda: 0, BUDGET_US)

    def run(self) -> None:
        while self.callbacks:
            callbacks, self.callbacks[:] = list(self.callbacks), []
            for callback in callbacks:
                callback()


def frame(requests: int) -> bytes:
    return b"." * requests


def test_dispatch_stops_at_the_in_flight_limit() -> None:
    connection, loop = Connection(), Loop()
    intake = RequestInbox(connection, loop.turns, in_flight_max=2)
    intake.take_frames([frame(5)])
    loop.run()
    assert connection.handed_over == [1, 2]
    assert not connection.reads
    for answered in range(1, 6):
        intake.answered()
        loop.run()
        assert connection.handed_over == list(range(1, min(answered + 2, 5) + 1))
    assert connection.reads


def test_queued_frames_resume_when_the_limit_falls_on_a_frame_boundary() -> None:
    connection, loop = Connection(), Loop()
    intake = RequestInbox(connection, loop.turns, in_flight_max=2)
    intake.take_frames([frame(2), frame(2), frame(1)])
    loop.run()
    for _ in range(5):
        assert 1 <= intake.in_flight <= 2
        intake.answered()
        loop.run()
    assert connection.handed_over == [1, 2, 3, 4, 5]
    assert connection.reads
    assert intake.held_bytes == 0


def test_dispatch_pauses_while_a_connection_does_not_read_its_responses() -> None:
    connection, loop = Connection(), Loop()
    connection.takes_answers = False
    intake = RequestInbox(connection, loop.turns, in_flight_max=2)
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
    intake = RequestInbox(connection, loop.turns, in_flight_max=None)
    intake.take_requests([(number, TIMEOUT_MS, DescribeCluster()) for number in range(40)])
    loop.run()
    assert connection.handed_over == list(range(40))
    connection.reads = False
    intake.take_requests([(40, TIMEOUT_MS, DescribeCluster())])
    loop.run()
    assert not connection.reads, "its socket waits for other reasons"
