"""A peer's burst is processed in order over many loop iterations, with its socket paused meanwhile."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from allsource.cluster.budgets.peer_inbox import SHORT_BYTES, SLICE_US, PeerInbox
from allsource.cluster.budgets.time_slices import TimeSlices
from allsource.cluster.protocol.frames import ProtocolError

pytestmark = pytest.mark.pure

COST_US = SLICE_US // 4


class Loop:
    """A clock that advances only with work."""

    def __init__(self) -> None:
        self.now = 0
        self.soon: list[Callable[[], None]] = []

    def time(self) -> int:
        return self.now

    def call_soon(self, callback: Callable[[], None], /) -> object:
        self.soon.append(callback)
        return None

    def turn(self) -> None:
        soon, self.soon = self.soon, []
        for callback in soon:
            callback()


class Connection:
    """Each byte is an event that takes a quarter of a time slice."""

    def __init__(self, loop: Loop) -> None:
        self.loop = loop
        self.closing = False
        self.heard = bytearray()
        self.reads = True
        self.error: ProtocolError | None = None

    def decode(self, data: bytes) -> Iterator[Any]:
        yield from data

    def on_event(self, event: Any) -> None:
        if event == 0:
            raise ProtocolError("nonsense", "a zero")
        self.loop.now += COST_US
        self.heard.append(event)

    def fail(self, error: ProtocolError) -> None:
        self.error, self.closing = error, True

    def read(self, reads: bool) -> None:
        self.reads = reads


def begin() -> tuple[Loop, Connection, PeerInbox]:
    loop = Loop()
    connection = Connection(loop)
    return loop, connection, PeerInbox(connection, TimeSlices(loop.call_soon, loop.time, SLICE_US))


def test_input_that_fits_a_time_slice_is_processed_immediately() -> None:
    _, connection, deliveries = begin()
    deliveries.take(b"\1\2\3")
    assert (bytes(connection.heard), connection.reads) == (b"\1\2\3", True)


def test_a_burst_is_processed_in_order_over_several_iterations() -> None:
    loop, connection, deliveries = begin()
    burst = bytes(range(1, 40))
    for start in range(0, 40, 8):  # one loop iteration may read a socket many times
        deliveries.take(burst[start : start + 8])
    turns, took = 0, 0
    while connection.heard != burst:
        assert not connection.reads
        before = loop.now
        loop.turn()
        took = max(took, loop.now - before)
        turns += 1
    assert connection.reads
    assert turns == 9
    assert took <= SLICE_US + COST_US
    loop.turn()
    assert not loop.soon, "nothing is left to do"
    deliveries.take(b"\7")
    assert connection.heard[-1] == 7


def test_a_short_read_bypasses_the_inbox_only_when_it_is_empty() -> None:
    loop, connection, deliveries = begin()
    assert not deliveries.is_needed_for(bytes(SHORT_BYTES))
    assert deliveries.is_needed_for(bytes(SHORT_BYTES + 1))
    deliveries.take(bytes(range(1, 20)))
    while len(connection.heard) < 19:
        assert deliveries.is_needed_for(b"\1")
        loop.turn()
    loop.turn()
    assert not deliveries.is_needed_for(b"\1")


def test_a_protocol_violation_closes_the_connection_and_discards_later_input() -> None:
    loop, connection, deliveries = begin()
    deliveries.take(b"\1\2\3\4\5\0\6")
    loop.turn()
    assert bytes(connection.heard) == b"\1\2\3\4\5"
    assert connection.error is not None
    loop.turn()
    assert not loop.soon


def test_input_of_a_closed_or_replaced_connection_is_discarded() -> None:
    """Messages still in flight from the peer's previous process are discarded."""
    loop, connection, deliveries = begin()
    deliveries.take(bytes(range(1, 20)))
    connection.closing = True
    loop.turn()
    assert bytes(connection.heard) == b"\1\2\3\4"
