"""Which connection is evicted when too many are unauthenticated."""

import random

import pytest

from allsource.cluster.budgets.unauthenticated import UnauthenticatedConnections, origin_of


def test_the_oldest_connection_of_a_single_address_is_evicted() -> None:
    pending: UnauthenticatedConnections[int] = UnauthenticatedConnections(3)
    assert [pending.add(number, "a") for number in range(6)] == [None, None, None, 0, 1, 2]
    assert len(pending) == 3


def test_the_address_with_most_connections_loses_one() -> None:
    pending: UnauthenticatedConnections[str] = UnauthenticatedConnections(4)
    for name in ("b1", "a1", "a2", "a3"):
        assert pending.add(name, name[0]) is None
    assert pending.add("c1", "c") == "a1"
    assert pending.add("c2", "c") == "a2"


def test_a_flood_evicts_only_its_own_connections() -> None:
    pending: UnauthenticatedConnections[str] = UnauthenticatedConnections(8)
    for name in ("x1", "y1", "y2"):
        pending.add(name, name[0])
    gone = [pending.add(f"a{number}", "a") for number in range(1000)]
    assert all(name is None or name.startswith("a") for name in gone)


def test_a_connection_that_left_is_not_evicted() -> None:
    pending: UnauthenticatedConnections[int] = UnauthenticatedConnections(2)
    pending.add(1, "a")
    pending.add(2, "a")
    pending.remove(1)
    pending.remove(1)
    assert pending.add(3, "a") is None
    assert pending.add(4, "a") == 2


@pytest.mark.parametrize("seed", range(5))
def test_the_limit_holds_and_every_connection_is_tracked(seed: int) -> None:
    chance = random.Random(seed)
    pending: UnauthenticatedConnections[int] = UnauthenticatedConnections(10)
    inside: set[int] = set()
    for number in range(2000):
        if inside and chance.random() < 0.4:
            leaver = chance.choice(sorted(inside))
            pending.remove(leaver)
            inside.remove(leaver)
        put_out = pending.add(number, chance.choice("abcdefghijklmnop"))
        inside.add(number)
        if put_out is not None:
            inside.remove(put_out)
        assert len(pending) == len(inside) <= 10
    for one in inside:
        pending.remove(one)
    assert len(pending) == 0
    assert not pending._by_origin


@pytest.mark.parametrize(
    ("one", "other", "same"),
    [
        (("10.0.0.1", 5), ("10.0.0.1", 6), True),
        (("10.0.0.1", 5), ("10.0.0.2", 5), False),
        (("2001:db8::1", 5, 0, 0), ("2001:db8::2", 5, 0, 0), True),
        (("2001:db8::1", 5, 0, 0), ("2001:db8:0:1::1", 5, 0, 0), False),
        (("::ffff:10.0.0.1", 5, 0, 0), ("::ffff:10.0.0.2", 5, 0, 0), False),
        (("fe80::1%eth0", 5, 0, 2), ("fe80::2%eth0", 5, 0, 2), True),
        (None, "", True),
    ],
)
def test_which_addresses_share_an_origin(one: object, other: object, same: bool) -> None:
    assert (origin_of(one) == origin_of(other)) is same
