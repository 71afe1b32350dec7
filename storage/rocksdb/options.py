"""The RocksDB options, and the reasons for them.

Entries arrive in index order in about 32 partitions, are read soon or sequentially, and are almost never
deleted. Every append looks up event ids, which almost never exist. The only writer is the event loop, which
must never block. Write stalls are therefore disabled, and `pressure` rejects new appends long before.

There is no prefix extractor. Its filters need fixed-length prefixes, but seeks are by partition, which is
in every file anyway, or by stream, whose ids vary in length. A seek lands on a stream's first slice, and
the keys show where the stream ends. Whole keys have Bloom filters.
"""

import resource
from dataclasses import dataclass, field
from pathlib import Path

from rocksdict import (
    BlockBasedIndexType,
    BlockBasedOptions,
    Cache,
    DataBlockIndexType,
    DBCompressionType,
    DBRecoveryMode,
    Options,
)

from allsource.config.disk import BUFFER_BYTES_MIN
from allsource.config.resources import usable_cores
from allsource.storage.files.descriptors import database_files
from allsource.storage.rocksdb.keys import COLUMN_FAMILIES, EVENTS, IDS

MEMTABLES_MAX = 8
"""Write buffers per column family; writes would stop when all are full."""
BLOB_FILE_BYTES = 256 << 20
"""`reclaim` lowers this temporarily."""
_NEVER = 1 << 20
_NEVER_BYTES = 1 << 50
_BLOOM_BITS = 10
LEVEL0_FILES = 4
TABLES_PER_JOB = 2
BLOB_BYTES_MIN = 4 << 10
_ARENA_BLOCK_BYTES = 256 << 10
"""The step by which a write buffer grows. RocksDB's default of 1 MiB would be mapped and faulted in each
time (`node.tuning.LARGE_BYTES`); smaller blocks reuse the previous buffer's memory."""
_SYNCED_AT_ONCE_BYTES = 2 << 20
"""How much of a new table is synced at a time. A flush writes no more than that per sync: 200 MB/s with
syncs of 10 ms. But a log sync may wait for that much: 12 ms at 180 MB/s."""
_FILE_BUFFER_BYTES = 256 << 10


def _background_jobs() -> int:
    return max(2, min(8, usable_cores()))


@dataclass(frozen=True, slots=True)
class RocksOptions:
    """The options that an operator can set (see `config.schema`)."""

    write_buffer_bytes: int = 64 << 20
    """The memtable size of `events`. Each index gets a quarter of it."""
    block_cache_bytes: int = 128 << 20
    """Shared by all column families; holds indexes and filters of the files too."""
    background_jobs: int = field(default_factory=_background_jobs)
    """Threads that flush and compact."""
    stores_on_disk: int = 1
    """How many stores like this one share the disk. Each keeps the working space of all."""
    compacts: bool = True
    """False after a corrupt block was found, because a compaction must not read it, and while the disk may
    lack the space for one."""
    checks_tables: bool = True
    """False opens a database that has an unreadable table. RocksDB then also skips corrupt records of the
    write-ahead log, so call `database.opens_without_indexes` first."""


def buffer_bytes(write_buffer_bytes: int, family: str) -> int:
    """The size of a family's write buffers. A put into a smaller one is quicker, but flushes and
    compactions cost more than that saves."""
    return write_buffer_bytes if family == EVENTS else max(BUFFER_BYTES_MIN, write_buffer_bytes // 4)


def table_bytes(write_buffer_bytes: int) -> int:
    """The size at which a compaction starts a new table, in every family."""
    return min(write_buffer_bytes, 64 << 20)


def database_options(options: RocksOptions) -> Options:
    """Options of the database as a whole."""
    o = _from_file()[0]
    o.create_if_missing(True)
    o.create_missing_column_families(True)
    o.set_paranoid_checks(options.checks_tables)
    # Stop at the first incomplete record of any log; `database.open_recovered` decides what that means.
    # `tolerate_corrupted_tail_records` would continue with the next log file and leave a hole.
    o.set_wal_recovery_mode(DBRecoveryMode.point_in_time())
    # A seldom written family (meta) pins old log files. Flushing it early keeps restarts short.
    o.set_max_total_wal_size(2 * options.write_buffer_bytes)
    o.set_db_write_buffer_size(4 * options.write_buffer_bytes)
    o.set_max_background_jobs(options.background_jobs)
    # Sync tables incrementally, or a log sync would wait 0.2 s or more for a whole table. This needs
    # `strict_bytes_per_sync`, because rocksdict's RocksDB is built without sync_file_range.
    o.set_bytes_per_sync(_SYNCED_AT_ONCE_BYTES)
    o.set_writable_file_max_buffer_size(_FILE_BUFFER_BYTES)
    # There is only one writer, so support for concurrent writers is pure overhead.
    o.set_allow_concurrent_memtable_write(False)
    o.set_enable_write_thread_adaptive_yield(False)
    # Deleting files belongs to the background, not to the thread that drops an iterator.
    o.set_avoid_unnecessary_blocking_io(True)
    o.set_max_open_files(_open_files())
    o.set_skip_stats_update_on_db_open(True)
    o.set_stats_dump_period_sec(0)
    o.set_stats_persist_period_sec(0)
    o.set_max_log_file_size(4 << 20)
    o.set_keep_log_file_num(4)
    return o


def cache_capacity(options: RocksOptions, pinned_bytes: int) -> int:
    """Each open table pins the top level of its index and filter. The cache grows when those take more than
    half of it, because they would otherwise displace all other blocks of a large store."""
    return max(options.block_cache_bytes, options.block_cache_bytes // 2 + pinned_bytes)


def family_options(options: RocksOptions, cache: Cache | None = None) -> dict[str, Options]:
    """Options of each column family."""
    cache = cache or Cache(options.block_cache_bytes)
    families = {name: _family(cache, options, name) for name in COLUMN_FAMILIES}
    # Big entries are written once to a file of their own instead of with every compaction.
    events = families[EVENTS]
    events.set_enable_blob_files(True)
    events.set_min_blob_size(BLOB_BYTES_MIN)
    events.set_blob_file_size(BLOB_FILE_BYTES)
    events.set_blob_compression_type(DBCompressionType.lz4())
    # Almost every id lookup is a miss. A memtable Bloom filter avoids the search.
    families[IDS].set_memtable_whole_key_filtering(True)
    families[IDS].set_memtable_prefix_bloom_ratio(0.02)  # ten bits for each id
    families[IDS].set_compression_type(DBCompressionType.none())
    for family in families.values():
        family.set_disable_auto_compactions(not options.compacts)
    return families


def _family(cache: Cache, options: RocksOptions, name: str) -> Options:
    write_buffer_bytes = buffer_bytes(options.write_buffer_bytes, name)
    # Insert hints: the memtable search starts at the partition's previous insert. Entries and ids usually
    # go directly after it, and other keys skip the other partitions.
    o = _from_file()[1]["by_partition"]
    table = BlockBasedOptions()
    table.set_block_cache(cache)
    table.set_bloom_filter(_BLOOM_BITS, False)
    # In the cache, so that only their top levels grow with the database (`cache_capacity`).
    table.set_cache_index_and_filter_blocks(True)
    table.set_pin_l0_filter_and_index_blocks_in_cache(True)
    # Partition indexes and filters into 4 KiB blocks. The cache has 64 shards and keeps nothing larger than
    # a shard, so the filter of a file with two million keys would be reread for every lookup.
    table.set_index_type(BlockBasedIndexType.two_level_index_search())
    table.set_partition_filters(True)
    table.set_pin_top_level_index_and_filter(True)
    table.set_data_block_index_type(DataBlockIndexType.binary_and_hash())
    table.set_format_version(6)  # the first with a checksum over the footer too
    o.set_block_based_table_factory(table)
    o.set_compression_type(DBCompressionType.lz4())
    o.set_write_buffer_size(write_buffer_bytes)
    o.set_arena_block_size(min(_ARENA_BLOCK_BYTES, write_buffer_bytes // 8))
    o.set_max_write_buffer_number(MEMTABLES_MAX)
    # Each compaction of level 0 rewrites the whole next level, so keep that about as large as level 0.
    o.set_max_bytes_for_level_base(LEVEL0_FILES * write_buffer_bytes)
    o.set_target_file_size_base(table_bytes(options.write_buffer_bytes))
    # A new table spans all partitions. If that fits into one job, a purge moves it down whole, and then
    # rewrites all tables below it. This limit makes RocksDB split it at their boundaries. Small jobs also
    # need little free space, and leave the threads to other families in between.
    o.set_max_compaction_bytes(TABLES_PER_JOB * table_bytes(options.write_buffer_bytes))
    o.set_level_compaction_dynamic_level_bytes(True)
    o.set_max_subcompactions(options.background_jobs)
    # Never stall the writer, which is the event loop.
    o.set_level_zero_file_num_compaction_trigger(LEVEL0_FILES)
    o.set_level_zero_slowdown_writes_trigger(_NEVER)
    o.set_level_zero_stop_writes_trigger(_NEVER)
    o.set_soft_pending_compaction_bytes_limit(_NEVER_BYTES)
    o.set_hard_pending_compaction_bytes_limit(_NEVER_BYTES)
    return o


def _from_file() -> tuple[Options, dict[str, Options]]:
    return Options.load_latest(str(Path(__file__).parent))


def _open_files() -> int:
    """The database's share of what this process may open; sockets need the rest."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return database_files(soft)
