"""A deleted snapshot is not a loss, and no import brings it back."""

import pytest

from allsource import NewEvent
from allsource.storage.model.stream_names.snapshots import SNAPSHOT, stream_of_snapshots

pytestmark = pytest.mark.long

SNAPSHOTS = stream_of_snapshots("order-1", "Order", is_scoped=False)
OPTIONS = ["", "--undelete", "--undelete-unverified", "--behind", "--behind --undelete", "--partial"]


def take(cluster, *states):
    for state in states:
        cluster.db.append(SNAPSHOTS, [NewEvent.json(SNAPSHOT, state)])


def snapshots(cluster):
    return [event.json() for event in cluster.db.scan() if event.stream == SNAPSHOTS]


@pytest.mark.parametrize("options", OPTIONS)
def test_a_snapshot_that_the_cluster_has_deleted_is_skipped(start, options):
    cluster = start()
    take(cluster, "old", "new")
    cluster.export()
    cluster.db.truncate(SNAPSHOTS, 2)
    assert "1 skipped" in cluster.load(*options.split())
    assert snapshots(cluster) == ["new"]
    cluster.db.delete(SNAPSHOTS)
    assert "2 skipped" in cluster.load(*options.split())
    assert snapshots(cluster) == []


@pytest.mark.parametrize("is_empty", [True, False])
def test_undelete_does_not_bring_erased_data_back_in_a_snapshot(start, is_empty):
    source = start()
    source.add("order-1", "Ada")
    source.add("order-2", "mistake")
    take(source, "Ada")
    source.export()
    source.db.erase("order-1")
    source.db.delete(SNAPSHOTS)
    source.db.delete("order-2")
    take(source, "nobody")
    source.export()
    target = start() if is_empty else source
    for _ in range(2):
        target.load("--undelete")
        assert [event.stream for event in target.db.scan() if b"Ada" in event.data] == []
        assert list(target.data("order-2").values()) == ["mistake"]
        assert target.data(SNAPSHOTS) == {2: "nobody"}


@pytest.mark.parametrize("options", ["", "--undelete", "--skip-deleted", "--behind"])
def test_later_snapshots_of_the_source_do_not_undo_a_deletion_in_the_copy(start, options):
    source, copy = start(), start()
    take(source, "Ada 1")
    source.export()
    copy.load(*options.split())
    copy.db.delete(SNAPSHOTS)
    for version in range(2, 5):
        take(source, f"Ada {version}")
        source.db.truncate(SNAPSHOTS, version)
        source.add("order-1", version)
        source.export()
        assert "may remain" not in copy.load(*options.split())
        assert (snapshots(copy), copy.data("order-1")) == ([], source.data("order-1"))
