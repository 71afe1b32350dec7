"""The cost of a key does not grow with the number of keys. It is measured in bytes, not in time."""

from contextlib import closing
from pathlib import Path

import pytest

from allsource.node.tuning import LARGE_BYTES
from allsource.storage.model.log import PartitionWrite
from allsource.storage.rocksdb.database import Database
from allsource.storage.rocksdb.keys import BY_PARTITION, EVENTS, IDS, STREAMS, partition_prefix, stream_key
from allsource.storage.rocksdb.options import RocksOptions
from allsource.storage.rocksdb.pressure import Pressure
from allsource.storage.rocksdb.storage import claim_and_open
from tests.storage.logs import LogModel


def bytes_read() -> int:
    """The bytes that this thread has read from any file (proc_pid_io(5))."""
    return int(Path("/proc/thread-self/io").read_text().split()[1])


def options_in_force(path: Path, family: str) -> dict[str, str]:
    Database(path, RocksOptions()).close()
    section = max(path.glob("OPTIONS-*")).read_text().split(f'[CFOptions "{family}"]')[1].split("\n[")[0]
    return dict(line.split("=", 1) for line in section.split())


def test_a_lookup_reads_little_of_a_filter_that_is_too_large_for_the_cache(tmp_path: Path) -> None:
    """The filter of two million keys is too large for a shard of the default cache. This one has 250 kB."""
    with closing(Database(tmp_path, RocksOptions(block_cache_bytes=128 << 10))) as database:
        for first in (0, 2):  # two overlapping files, which a compaction merges
            batch = database.batch()
            for number in range(first, 400_000, 4):
                batch.put(b"%09d" % number, b"", database.handles[STREAMS])
            database.write(batch)
            database.streams.flush()
        database.streams.compact_range(None, None)
        absent, before = range(1, 400_000, 4000), bytes_read()
        assert all(database.streams.get(b"%09d" % number) is None for number in absent)
        assert (bytes_read() - before) / len(absent) < 16 << 10


def test_a_few_write_buffers_of_an_index_are_not_merged_into_a_far_larger_level(tmp_path: Path) -> None:
    """Checks the options that RocksDB reports, because observing the effect takes millions of keys."""
    said = options_in_force(tmp_path, IDS)
    level0 = int(said["write_buffer_size"]) * int(said["level0_file_num_compaction_trigger"])
    assert int(said["max_bytes_for_level_base"]) <= level0


def test_a_write_buffer_grows_by_blocks_that_a_node_takes_from_its_heap(tmp_path: Path) -> None:
    assert 0 < int(options_in_force(tmp_path, EVENTS)["arena_block_size"]) < LARGE_BYTES


@pytest.mark.parametrize("family", BY_PARTITION)
def test_inserts_use_a_hint_for_each_partition(tmp_path: Path, family: str) -> None:
    extractor = options_in_force(tmp_path, family)["memtable_insert_with_hint_prefix_extractor"]
    assert extractor == f"rocksdb.FixedPrefix.{len(partition_prefix(0))}"


def test_only_requested_heads_are_kept_in_memory(tmp_path: Path) -> None:
    log = LogModel(0)
    with closing(claim_and_open(tmp_path, cluster_id="c", node_id="n1", partitions=1)) as storage:
        for version in (1, 2, 3):
            storage.write([PartitionWrite(0, None, None, [log.events(("asked", 1), ("other", 1))])])
            head = storage.head(0, "asked")
            assert head is not None
            assert head.version == version
        assert list(storage._heads) == [stream_key(0, "asked")]


def test_the_cache_grows_with_what_the_tables_pin(tmp_path: Path) -> None:
    size = 64 << 10
    with closing(Database(tmp_path, RocksOptions(block_cache_bytes=size))) as database:

        def capacity() -> int:
            Pressure(database, 0).refusal()
            return database.ids.property_int_value("rocksdb.block-cache-capacity")

        assert capacity() == size
        batch = database.batch()
        for number in range(60_000):
            batch.put(b"%09d" % number, b"", database.handles[IDS])
        database.write(batch)
        database.ids.flush()
        pinned = database.ids.property_int_value("rocksdb.block-cache-pinned-usage")
        assert pinned > size
        assert capacity() == pinned + size // 2
