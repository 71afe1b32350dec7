"""A log with a hole is not loaded, so its replica neither votes nor leads."""

from contextlib import closing

import pytest
from rocksdict import BottommostLevelCompaction, CompactOptions

from allsource.node.reconcile.local_replicas import DamagedPartitions
from allsource.storage.rocksdb import contiguity, keys
from tests.storage.contract import check_equal
from tests.storage.logs import LogModel
from tests.support.rocksdb import open_rocks

pytestmark = pytest.mark.long


def filled(storage) -> list[LogModel]:
    logs = [LogModel(partition) for partition in range(3)]
    for log in logs:
        storage.write([log.write(*[log.events(("s", 1)) for _ in range(40)])])
    storage._database.events.flush(wait=True)
    return logs


@pytest.mark.parametrize("partition", [0, 1])
@pytest.mark.parametrize("index", [1, 17, 39])
@pytest.mark.parametrize("is_compacted", [False, True])
def test_a_hole_quarantines_only_its_partition(
    tmp_path, monkeypatch, partition, index, is_compacted
) -> None:
    with closing(open_rocks(tmp_path)) as storage:
        logs = filled(storage)
        storage._database.events.delete(keys.entry_key(partition, index))
        if is_compacted:  # the count proves that there is a hole, so no budget applies
            options = CompactOptions()
            options.set_bottommost_level_compaction(BottommostLevelCompaction.force())
            storage._database.events.compact_range(None, None, options)
            monkeypatch.setattr(contiguity, "SCAN_BYTES", 0)
    with closing(open_rocks(tmp_path)) as storage:
        damage = DamagedPartitions(storage, range(3))
        assert set(damage.states()) == {0, 1, 2} - {partition}
        assert f"no entry {index}," in damage.found[partition]
        assert damage.verify_again() == []
        storage.drop(partition)
        logs[partition] = log = LogModel(partition)
        storage.write([log.write(log.noop())])
        check_equal(storage, logs)


def test_intact_logs_are_not_read(tmp_path, monkeypatch) -> None:
    with closing(open_rocks(tmp_path)) as storage:
        filled(storage)
    monkeypatch.setattr(contiguity, "_newest_hole", lambda *_: pytest.fail("a log was read"))
    open_rocks(tmp_path).close()


def test_truncations_and_drops_are_not_holes(tmp_path) -> None:
    with closing(open_rocks(tmp_path)) as storage:
        logs = filled(storage)
        logs[0].cut(30)
        storage.write([logs[0].write(logs[0].noop(2), truncate_from=30)])
        storage.drop(1)
        logs[1] = LogModel(1)
    with closing(open_rocks(tmp_path)) as storage:
        check_equal(storage, logs)
