"""Merges the small files that short runs of a program leave behind.

Closing a database writes a table for each family that has changed, however little. RocksDB merges only
tables whose keys overlap. A log's keys ascend, so it moves such tables to the bottom level as they are, and
it never merges blob files.

A merge also rewrites the large files in its range. It waits until enough small files pay for that, so its
cost for each run does not depend on the size of the store.
"""

from collections.abc import Iterator, Sequence

from rocksdict import BottommostLevelCompaction, CompactOptions, Rdict

from allsource.storage.rocksdb.database import Database
from allsource.storage.rocksdb.pressure import free_bytes
from allsource.storage.rocksdb.reclaim import collecting
from allsource.storage.rocksdb.tables import Table, tables_of

SMALL_BYTES = 256 << 10
FILES_MIN = 16
"""Fewer small files are not worth a merge."""
BYTES_PER_FILE = 1 << 20
"""How much a merge may rewrite for each small file."""
BYTES_MAX = 256 << 20
"""How much one merge may rewrite. The program waits for it."""


def is_worthwhile(small_files: int, rewritten_bytes: int) -> bool:
    """Whether to rewrite so many bytes in order to merge so many small files."""
    return small_files >= FILES_MIN and rewritten_bytes <= min(small_files * BYTES_PER_FILE, BYTES_MAX)


def ranges_to_merge(tables: Sequence[Table]) -> Iterator[tuple[bytes, bytes]]:
    """The first and last key of each range of one family that is worth a merge."""
    large = [table for table in tables if table.size >= SMALL_BYTES]
    groups = [sorted(table for table in tables if table.size < SMALL_BYTES)]
    while groups:
        if len(small := groups.pop()) < FILES_MIN:
            continue
        first, last = small[0].first, max(table.last for table in small)
        overlapped = [table for table in large if table.first <= last and first <= table.last]
        if is_worthwhile(len(small), sum(table.size for table in small + overlapped)):
            yield first, last
        else:
            groups += small[len(small) // 2 :], small[: len(small) // 2]


def merge_small_files(database: Database) -> None:
    """Call it before the first write, while no other manual compaction runs."""
    if free_bytes(database.path) < 2 * min(BYTES_MAX, _stored_bytes(database)):
        return  # a compaction that fills the disk would stop all writes
    blobs = database.blob_files()
    small_blobs = sum(file.size < SMALL_BYTES for file in blobs)
    # RocksDB collects only the oldest blob files, so it must copy all of them to reach the small ones.
    table_bytes = sum(table.size for table in tables_of(database.events))
    if is_worthwhile(small_blobs, table_bytes + sum(file.size for file in blobs)):
        with collecting(database, len(blobs), len(blobs)):
            _compact(database.events, None, None)
    for family in database.families.values():
        for first, last in ranges_to_merge(tables_of(family)):
            _compact(family, first, last)


def _stored_bytes(database: Database) -> int:
    tables = sum(int(file["size"]) for file in database.db.live_files())
    return tables + sum(file.size for file in database.blob_files())


def _compact(family: Rdict, first: bytes | None, last: bytes | None) -> None:
    options = CompactOptions()
    options.set_bottommost_level_compaction(BottommostLevelCompaction.force_optimized())
    family.compact_range(first, last, options)
