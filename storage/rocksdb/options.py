"""How RocksDB is set up for this work, and why.

The work: entries arrive in order of index in each of some 32 partitions, are read back soon or in
order, and are almost never deleted; event ids are looked up with each append and almost never found;
stream heads are overwritten all the time. One thread writes, on the event loop, so nothing may ever
make it wait: where RocksDB would slow a writer down, it is told not to, and `pressure` refuses
new appends long before.

Prefixes are sought without a prefix extractor: its filters want one length for all, and what is sought
here is a partition (in every file anyway) or a stream, whose ids differ in length. A seek lands on a
stream's first slice, whose key alone says where the stream ends; whole keys have filters.
"""

from __future__ import annotations

import os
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

from allsource.storage.files.descriptors import database_files
from allsource.storage.rocksdb.keys import COLUMN_FAMILIES, EVENTS, IDS

MEMTABLES_MAX = 8
"""Write buffers per column family; writes would stop when all are full."""
BLOB_FILE_BYTES = 256 << 20
COMPACTION_BYTES_MAX = 1600 << 20
"""Of `events`. `tidying` lowers both for a while."""
_NEVER = 1 << 20
_NEVER_BYTES = 1 << 50
_BLOOM_BITS = 10
_LEVEL0_FILES = 4
_BLOB_BYTES_MIN = 4 << 10
_ARENA_BLOCK_BYTES = 256 << 10
"""A write buffer grows by so much. RocksDB's own megabyte would be asked of the system each time, and
faulted in (`node.daemon.LARGE_BYTES`); smaller blocks are those of the last buffer again."""
_SYNCED_AT_ONCE_BYTES = 256 << 10
"""Of a table that is being written. A sync of the log may stand behind so much: 1.5 ms at 180 MB/s."""


def _background_jobs() -> int:
    return max(2, min(8, os.cpu_count() or 2))


@dataclass(frozen=True, slots=True)
class RocksOptions:
    """What an operator may set (config.schema says when to)."""

    write_buffer_bytes: int = 64 << 20
    """In memory before entries go to a file, for `events`; the indexes get a quarter of it each."""
    block_cache_bytes: int = 128 << 20
    """Shared by all column families; holds indexes and filters of the files too."""
    background_jobs: int = field(default_factory=_background_jobs)
    """Threads that flush and compact."""
    compacts: bool = True
    """False: once a damaged block was met, which a compaction must not meet."""


def database_options(options: RocksOptions) -> Options:
    """Options of the database as a whole."""
    o = _from_file()[0]
    o.create_if_missing(True)
    o.create_missing_column_families(True)
    # Stop at the first record that is not whole, in every log; `database.open_recovered` decides what it
    # means. (`tolerate_corrupted_tail_records` goes on with the next log file: it would leave a hole.)
    o.set_wal_recovery_mode(DBRecoveryMode.point_in_time())
    # A seldom written family (meta) pins old log files. Flushing it early keeps restarts short.
    o.set_max_total_wal_size(2 * options.write_buffer_bytes)
    o.set_db_write_buffer_size(4 * options.write_buffer_bytes)
    o.set_max_background_jobs(options.background_jobs)
    # Sync files bit by bit as they are written: the log's sync would wait for a whole one, 0.2 s and more.
    # It takes `strict_bytes_per_sync`, because rocksdict's RocksDB is built without sync_file_range.
    o.set_bytes_per_sync(_SYNCED_AT_ONCE_BYTES)
    o.set_writable_file_max_buffer_size(_SYNCED_AT_ONCE_BYTES)
    # There is one writer: what lets several in at once only costs.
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


def family_options(options: RocksOptions) -> dict[str, Options]:
    """Options of each column family."""
    cache = Cache(options.block_cache_bytes)
    # A put into a smaller write buffer is quicker, but flushes and compactions cost more than that saves.
    index_bytes = max(1 << 20, options.write_buffer_bytes // 4)
    families = {
        name: _family(
            cache,
            options.write_buffer_bytes if name == EVENTS else index_bytes,
            background_jobs=options.background_jobs,
        )
        for name in COLUMN_FAMILIES
    }
    # Big entries are written once to a file of their own instead of with every compaction.
    events = families[EVENTS]
    events.set_enable_blob_files(True)
    events.set_min_blob_size(_BLOB_BYTES_MIN)
    events.set_blob_file_size(BLOB_FILE_BYTES)
    events.set_max_compaction_bytes(COMPACTION_BYTES_MAX)
    events.set_blob_compression_type(DBCompressionType.lz4())
    # Nearly every id that is asked for is new: let the write buffer say so without a search.
    families[IDS].set_memtable_whole_key_filtering(True)
    families[IDS].set_memtable_prefix_bloom_ratio(0.02)  # ten bits for each id
    families[IDS].set_compression_type(DBCompressionType.none())
    for family in families.values():
        family.set_disable_auto_compactions(not options.compacts)
    return families


def _family(cache: Cache, write_buffer_bytes: int, *, background_jobs: int) -> Options:
    # The write buffer looks for a key's place from where the last one of its partition went. Entries and
    # ids mostly go right behind it, and other keys are spared the search through the other partitions.
    o = _from_file()[1]["by_partition"]
    table = BlockBasedOptions()
    table.set_block_cache(cache)
    table.set_bloom_filter(_BLOOM_BITS, False)
    # In the cache, so that memory stays within what was configured however large the database grows.
    table.set_cache_index_and_filter_blocks(True)
    table.set_pin_l0_filter_and_index_blocks_in_cache(True)
    # In pieces of 4 KiB. The cache has 64 shards and keeps nothing that is larger than one: the whole
    # filter of a file with two million keys would be read again for each key that is looked up.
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
    # Each compaction of level 0 rewrites the whole level below, so that is to be about as large as level 0.
    o.set_max_bytes_for_level_base(_LEVEL0_FILES * write_buffer_bytes)
    o.set_target_file_size_base(min(_LEVEL0_FILES * write_buffer_bytes, 64 << 20))
    o.set_level_compaction_dynamic_level_bytes(True)
    o.set_max_subcompactions(background_jobs)
    # Never slow a writer down: see the module's page.
    o.set_level_zero_file_num_compaction_trigger(_LEVEL0_FILES)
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
