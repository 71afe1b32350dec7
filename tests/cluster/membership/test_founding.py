"""The founding id, and what founders must agree on."""

from dataclasses import replace

import pytest

from allsource.cluster.membership import changes
from allsource.cluster.membership.assignment import found
from allsource.cluster.membership.cluster_map import ClusterMap, Member
from allsource.cluster.membership.founding import disagreement, founding_id, founding_terms

NODES = ("n1", "n2", "n3")


def member(node, zone="", replica_id=""):
    number = int(node[1:])
    return Member(node, "127.0.0.1", 7000 + number, 8000 + number, zone, replica_id)


def founding(nodes=NODES, *, zones=None, factor=3, partitions=4, directories="old"):
    members = tuple(member(node, (zones or {}).get(node, ""), f"{directories}-{node}") for node in nodes)
    rows = found({one.id: one.zone for one in members}, partitions, factor)
    return ClusterMap(0, "configured", partitions, factor, members, rows)


def test_other_data_directories_give_another_id():
    assert founding_id(founding()) == founding_id(founding())
    assert founding_id(founding()) != founding_id(founding(directories="new"))


@pytest.mark.parametrize(
    "change",
    [
        lambda now: replace(now, version=1),
        lambda now: changes.join(now, member("n4", replica_id="late")),
        lambda now: changes.apply(now, [member("n1", "a"), member("n4"), member("n5")], 3),
        lambda now: changes.leave(now, "n2"),
        lambda now: changes.take_out(now, "n2", ["n1", "n3"]),
        lambda now: changes.replace(now, "n2", ["n1", "n3"]),
    ],
)
def test_version_one_gives_the_id_of_the_founding_map_whatever_it_changes(change):
    first = change(founding())
    assert first.version == 1
    assert founding_id(first) == founding_id(founding())


def test_founders_must_agree_on_which_nodes_share_a_machine():
    apart = founding()
    together = replace(apart, members=(*apart.members[:-1], replace(apart.members[-1], machine="n1")))
    ours, theirs = founding_terms(apart, ""), founding_terms(together, "")
    assert "`processes`" in disagreement("n1", ours, "n2", theirs)
    assert "`processes`" in disagreement("n2", theirs, "n1", ours)
