"""What `drill lose-nodes` refuses, and what it counts as repaired and as balanced."""

from types import SimpleNamespace

import pytest

from allsource.cli.app import run
from allsource.cli.control.cluster import ClusterFault, ClusterProcess, write_config
from allsource.cli.drill.repairs import EMPTY, is_as_even, is_placed, is_refilled

EVEN = ("abc", "bcd", "cda", "dab")


def status(*rows, moves=(), **changed):
    """A letter is a node. `changed` applies to every partition."""
    parts = [SimpleNamespace(**{"replicas": row, "wanted": row, "owner": row[0]} | changed) for row in rows]
    nodes = [SimpleNamespace(id=node, membership="member", empty_disk=False) for node in "abcd"]
    return SimpleNamespace(partitions=parts, nodes=nodes, moves=moves, replication_factor=3)


def test_a_repair_ends_when_running_nodes_have_every_replica():
    assert is_placed(status("abc", "bca"), "abc")
    assert not is_placed(status(*EVEN), "abc")
    assert not is_placed(status("abc", replicas="abd"), "abc")
    assert not is_placed(status("ab"), "abc")
    assert not is_placed(status("abc", owner=None), "abc")
    assert not is_placed(status("abc", moves=["the cluster map"]), "abc")


@pytest.mark.parametrize("unfinished", [{"empty_disk": True}, {"membership": "joining"}])
def test_a_replacement_ends_when_the_node_is_a_member_again(unfinished):
    seen = status(*EVEN)
    assert is_refilled(seen)
    vars(seen.nodes[0]).update(unfinished)
    assert not is_refilled(seen)


def test_a_returned_node_needs_its_share_of_replicas_and_of_leaders():
    assert is_as_even(status(*reversed(EVEN)), EVEN)
    assert not is_as_even(status("abc", "bca", "cab", "dab"), EVEN)
    assert not is_as_even(status("abc", "bcd", "cda", "adb"), EVEN)


@pytest.mark.parametrize(("factor", "reason"), [(1, "survives the loss of 0"), (5, "--nodes")])
def test_a_cluster_that_can_lose_no_node_is_refused(tmp_path, capsys, factor, reason):
    config = write_config(
        tmp_path, [*"abcde"], cluster_name="drilled", secret="a secret of nodes", replication_factor=factor
    )
    assert run(["drill", "lose-nodes", "--config", str(config), "--nodes", "5"]) == 2
    assert reason in capsys.readouterr().err


def test_storage_without_a_disk_is_refused_on_three_nodes(tmp_path, capsys):
    config = write_config(
        tmp_path,
        [*"abc"],
        cluster_name="drilled",
        secret="a secret of nodes",
        storage={"backend": "memory"},
    )
    assert run(["drill", "lose-nodes", "--config", str(config), "--nodes", "3"]) == 2
    assert "rocksdb" in capsys.readouterr().err


def test_the_disks_of_a_running_cluster_are_never_emptied(tmp_path):
    config = write_config(tmp_path, [*"abc"], cluster_name="drilled", secret="a secret of nodes")
    (tmp_path / "a").mkdir()
    with pytest.raises(ClusterFault):
        EMPTY.heal(ClusterProcess(config, nodes={}), ["a"])
    assert (tmp_path / "a").exists()
