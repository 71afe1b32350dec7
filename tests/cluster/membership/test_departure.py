"""When a leaving node fails its readiness probe, and when the map may remove it."""

from dataclasses import replace

from allsource.cluster.membership import changes
from allsource.cluster.membership.cluster_map import MemberState
from allsource.cluster.membership.departure import NOTICE_S, Departure
from tests.node.maps import founded_by

WHOLE = founded_by("n1", "n2", "n3", "n4")
LEAVING = changes.changed(
    WHOLE, version=1, members=(*WHOLE.members[:3], replace(WHOLE.members[3], state=MemberState.LEAVING))
)


def after(*steps):
    """The drained nodes and the end of the notice, after steps of a map, its settledness and a time."""
    departure = Departure()
    for present, is_settled, now_s in steps:
        departure.observe(present, is_settled.__bool__, now_s)
    return departure.drained, departure.is_notice_over


def test_the_notice_begins_when_the_moves_are_done():
    draining = (LEAVING, False, 0), (LEAVING, False, 1000)
    assert after(*draining) == ([], False)
    assert after(*draining, (LEAVING, True, 1001)) == (["n4"], False)
    assert after(*draining, (LEAVING, True, 1001), (LEAVING, True, 1001 + NOTICE_S)) == (["n4"], True)


def test_an_election_neither_interrupts_nor_restarts_the_notice():
    election = (LEAVING, True, 0), (LEAVING, False, NOTICE_S / 2)
    assert after(*election) == (["n4"], False)
    assert after(*election, (LEAVING, True, NOTICE_S)) == (["n4"], True)


def test_a_node_is_ready_again_while_its_removal_cannot_happen():
    began = (LEAVING, True, 0)
    assert after(began, (LEAVING, False, NOTICE_S))[0] == []
    assert after(began, (replace(LEAVING, version=2, paused=True), True, 1)) == ([], False)


def test_a_cancelled_removal_ends_the_notice_and_the_next_has_a_whole_one():
    cancelled = (LEAVING, True, 0), (replace(WHOLE, version=2), True, 1)
    assert after(*cancelled) == ([], False)
    assert after(*cancelled, (replace(LEAVING, version=3), True, 1000)) == (["n4"], False)
