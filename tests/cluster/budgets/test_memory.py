"""Memory accounting bounds the total, and closes the connection with the largest buffer."""

from allsource.cluster.budgets.memory import MemoryAccount


class Caller:
    def __init__(self, holdings: MemoryAccount, size: int) -> None:
        self.holdings, self.size, self.dropped = holdings, size, False
        holdings.note(self, size)

    def held_bytes(self) -> int:
        return self.size

    def drop_as_worst(self, total: int) -> None:
        assert total > self.holdings.bytes_max
        self.dropped = True


def test_the_total_is_bounded_and_the_largest_buffers_are_dropped() -> None:
    holdings = MemoryAccount(100)
    callers = [Caller(holdings, size) for size in (10, 60, 20, 5)]
    assert [caller.dropped for caller in callers] == [False] * 4
    assert holdings.is_under_pressure
    late = Caller(holdings, 50)
    assert [caller.dropped for caller in (*callers, late)] == [False, True, False, False, False]
    assert holdings.total == 85


def test_sizes_are_refreshed_before_a_connection_is_dropped() -> None:
    """A recorded size may include bytes that the transport has since sent."""
    holdings = MemoryAccount(100)
    first = Caller(holdings, 90)
    first.size = 0
    second = Caller(holdings, 90)
    assert not first.dropped
    assert not second.dropped
    assert (holdings.total, holdings.holders()) == (90, (second,))


def test_closed_and_drained_connections_are_not_counted() -> None:
    holdings = MemoryAccount(100)
    one, other = Caller(holdings, 40), Caller(holdings, 40)
    holdings.note(one, 0)
    holdings.forget(other)
    holdings.forget(other)
    assert (holdings.total, holdings.holders()) == (0, ())
