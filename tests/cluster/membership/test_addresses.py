"""Where a node looks for the members, and which address changes are rejected."""

from dataclasses import replace

import pytest

from allsource.cluster.membership import changes
from allsource.cluster.membership.addresses import AddressBook, Endpoint, check_reachable
from allsource.cluster.membership.cluster_map import Member
from allsource.cluster.membership.plan import difference
from allsource.storage.model.errors import InvalidRequest
from tests.node.maps import founded_by

THREE = founded_by("n1", "n2", "n3")


def moved(now, *nodes, **fields):
    """The members, with changed fields for the named ones: by default another port."""
    return [
        replace(one, **(fields or {"port": one.port + 100})) if one.id in nodes else one
        for one in now.members
    ]


def addresses(members):
    return {one.id: (one.host, one.port) for one in members}


def cut_off(now, members, listening=None, voters=None):
    """The nodes that the rejection names, or None if the change is accepted."""
    after = changes.apply(now, members, now.replication_factor)
    try:
        check_reachable(now, after, listening or addresses(now.members), voters or {})
    except InvalidRequest as refusal:
        return refusal.details["nodes"]
    return None


@pytest.mark.parametrize(
    ("size", "factor", "nodes", "is_refused"),
    [
        (1, 1, ["n1"], False),
        (2, 2, ["n2"], True),
        (3, 3, ["n3"], False),
        (3, 3, ["n2", "n3"], True),
        (3, 3, ["n1", "n2", "n3"], True),
        (3, 1, ["n3"], True),
        (5, 3, ["n5"], False),
        (5, 3, ["n4", "n5"], True),
        (5, 5, ["n4", "n5"], False),
    ],
)
def test_running_nodes_get_new_addresses_only_while_every_majority_stays(size, factor, nodes, is_refused):
    now = founded_by(*(f"n{i + 1}" for i in range(size)), factor=factor)
    assert cut_off(now, moved(now, *nodes)) == (nodes if is_refused else None)


def test_two_running_nodes_cannot_swap_addresses():
    n1, n2, n3 = THREE.members
    assert cut_off(THREE, [n1, replace(n2, port=n3.port), replace(n3, port=n2.port)]) == ["n2", "n3"]


def test_nodes_that_listen_at_their_new_addresses_are_not_cut_off():
    members = moved(THREE, "n1", "n2", "n3")
    assert cut_off(THREE, members, addresses(members)) is None


def test_a_node_that_is_down_may_move_but_does_not_count_towards_the_majority():
    listening = addresses(THREE.members[:2])
    assert cut_off(THREE, moved(THREE, "n3"), listening) is None
    assert cut_off(THREE, moved(THREE, "n2"), listening) == ["n2"]


def test_two_changes_cannot_bypass_the_check_on_one():
    once = changes.apply(THREE, moved(THREE, "n3"), 3)
    assert cut_off(once, moved(once, "n2"), addresses(THREE.members)) == ["n2"]


def test_the_real_voters_count():
    assert cut_off(THREE, moved(THREE, "n3"), voters={4: ["n3"]}) == ["n3"]


def test_http_port_changes_disconnect_no_node_and_appear_in_the_plan():
    members = [replace(one, http_port=one.http_port + 100) for one in THREE.members]
    assert cut_off(THREE, members) is None
    plan = difference(THREE, changes.apply(THREE, members, 3))
    assert [(one.node, one.after.http_port - one.before.http_port) for one in plan.addresses] == [
        ("n1", 100),
        ("n2", 100),
        ("n3", 100),
    ]


def test_a_single_node_on_all_interfaces_gets_a_host_when_the_cluster_grows():
    alone = founded_by("n1")
    now = replace(alone, members=tuple(moved(alone, "n1", host="0.0.0.0")))
    newcomer = Member("n2", "127.0.0.1", 7001, 8001)
    assert cut_off(now, [*alone.members, newcomer]) is None
    assert cut_off(now, [*moved(alone, "n1"), newcomer]) == ["n1"]


def test_clients_get_the_addresses_at_which_members_listen():
    n1, n2, n3 = THREE.members
    listed = [replace(one, port=one.port + 100, http_port=one.http_port + 100) for one in THREE.members]
    reached = {}
    book = AddressBook("n1", listed, lambda: THREE, reached.get)
    assert dict(book) == addresses([listed[0], n2, n3])
    assert book.alternatives("n2") == [("127.0.0.1", listed[1].port)]

    reached["n2"] = ("127.0.0.1", listed[1].port)  # a peer that announces nothing
    assert book.locate(n2) == Endpoint.of(listed[1])

    elsewhere = Endpoint("db-3", 1, 2)
    assert book.announce("n3", elsewhere) == book.alternatives("n3")[0] == ("db-3", 1)
    assert book.locate(n3) == Endpoint.of(n3)
    reached["n3"] = ("db-3", 1)
    assert book.locate(n3) == elsewhere
    assert book.announce("n3", Endpoint("0.0.0.0", 1, 2)) == (n3.host, 1)
    assert book.locate(n1) == Endpoint.of(listed[0])
