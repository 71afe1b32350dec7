"""A node writes the label rows of a large entry in steps, and no reader can tell."""

from collections.abc import Iterator
from contextlib import closing
from itertools import product
from pathlib import Path
from shutil import copytree

import pytest

from allsource.storage.files.directory import claim_directory, claim_existing
from allsource.storage.files.format import read_format
from allsource.storage.memory import MemoryStorage
from allsource.storage.model.log import PartitionWrite
from allsource.storage.rocksdb.label_backlog import LABELS_AT_ONCE
from allsource.storage.rocksdb.storage import RocksStorage
from tests.releases.builds import PREVIOUS, build_of
from tests.storage.logs import LogModel

LABELS = [f"label-{number}" for number in range(32)]
STREAMS = [(f"s{number}" + ("{a}", "{b}", "")[number % 3], 2) for number in range(LABELS_AT_ONCE // 16)]
COUNT_SLICES = """
import pathlib, sys
from allsource.storage.files.directory import claim_existing
from allsource.storage.rocksdb.storage import RocksStorage

storage = RocksStorage(claim_existing(pathlib.Path(sys.argv[1])))
print(len(storage.label_slices(1, "label-7", "", 1, forward=True, slices_max=999)))
storage.close()
"""


def opened(path: Path, *, read_only: bool = False) -> RocksStorage:
    directory = claim_directory(path, cluster_id="c", node_id="n", partitions=2)
    return RocksStorage(directory, read_only=read_only)


@pytest.fixture
def log() -> LogModel:
    log = LogModel(1)
    for streams in (STREAMS[:3], STREAMS, STREAMS[:3]):
        log.events(*streams, labels=LABELS)
    return log


@pytest.fixture
def storage(tmp_path: Path, log: LogModel) -> Iterator[RocksStorage]:
    with closing(opened(tmp_path / "node")) as storage:
        storage.defer_indexing()
        storage.write([PartitionWrite(1, entries=log.entries)])
        storage.index_some()
        assert storage.has_unindexed
        yield storage


def assert_complete(storage: RocksStorage, log: LogModel) -> None:
    expected = MemoryStorage(partition_count=2)
    expected.write([PartitionWrite(1, entries=log.entries)])
    for tag, start, forward, most in product(("", "a", "c"), (1, 4, 20, 261, 999), (True, False), (2, 999)):
        pages = [
            each.label_slices(1, LABELS[7], tag, start, forward=forward, slices_max=most)
            for each in (storage, expected)
        ]
        assert pages[0] == pages[1]
    assert storage.label_slices(0, LABELS[7], "", 1, forward=True, slices_max=1) == []
    assert list(storage.verify(1)) == []


def test_lookups_are_complete_after_each_step(storage: RocksStorage, log: LogModel) -> None:
    while storage.has_unindexed:
        assert_complete(storage, log)
        storage.index_some()
    assert_complete(storage, log)


@pytest.mark.parametrize("read_only", [False, True])
def test_a_crash_between_steps_loses_no_row(
    storage: RocksStorage, log: LogModel, tmp_path: Path, read_only: bool
) -> None:
    storage.sync()
    with closing(opened(copytree(tmp_path / "node", tmp_path / "copy"), read_only=read_only)) as recovered:
        assert recovered.has_unindexed == read_only
        assert_complete(recovered, log)


def test_a_checkpoint_between_steps_loses_no_row(
    storage: RocksStorage, log: LogModel, tmp_path: Path
) -> None:
    storage.checkpoint(tmp_path / "copy")
    with closing(RocksStorage(claim_existing(tmp_path / "copy"))) as copy:
        assert not copy.has_unindexed
        assert_complete(copy, log)


@pytest.mark.long
def test_the_previous_release_finds_all_rows(storage: RocksStorage, tmp_path: Path) -> None:
    def released_finds(name: str) -> str:
        return build_of(PREVIOUS).run("-c", COUNT_SLICES, str(tmp_path / name)).strip()

    storage.sync()
    copytree(tmp_path / "node", tmp_path / "crashed")
    storage.checkpoint(tmp_path / "checkpoint")
    storage.close()
    names = "crashed", "checkpoint", "node"
    assert [read_format(tmp_path / name).has_backlog for name in names] == [True, True, False]
    assert [released_finds(name) for name in names] == [str(len(STREAMS) + 6)] * 3


def test_a_closed_store_has_all_rows(storage: RocksStorage, log: LogModel, tmp_path: Path) -> None:
    storage.close()
    with closing(opened(tmp_path / "node", read_only=True)) as again:
        assert not again.has_unindexed
        assert_complete(again, log)


def test_a_truncated_entry_gets_no_more_rows(storage: RocksStorage, log: LogModel) -> None:
    storage.write([PartitionWrite(1, truncate_from=2)])
    assert not storage.has_unindexed
    assert_complete(storage, LogModel(1, log.entries[:1]))


def test_a_rewritten_entry_gets_no_more_rows(storage: RocksStorage, log: LogModel) -> None:
    without = LogModel(1, log.entries[:1])
    without.events(*STREAMS)
    storage.rewrite(1, without.entries[1:], {})
    assert not storage.has_unindexed
    assert_complete(storage, LogModel(1, [*without.entries, log.entries[2]]))


def test_a_dropped_partition_gets_no_more_rows(storage: RocksStorage, tmp_path: Path) -> None:
    storage.drop(1)
    assert not storage.has_unindexed
    storage.close()
    with closing(opened(tmp_path / "node")) as again:
        assert again.load(1).last_index == 0
        assert_complete(again, LogModel(1))
