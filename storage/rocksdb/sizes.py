"""Estimates the bytes of each replica: its shares of the files, and what it has written since their flush.

A thread measures each file once (`file_shares`), in rounds that the callers start when the files have
changed. Nothing is stored, so the result does not depend on which release wrote the directory.

Sizes only guide plans, so no failure stops a node. Two failures are expected, and the next round corrects
them: a compaction has removed a file, or a repair has closed a family. Any other one is logged as a
warning. A file that cannot be parsed still counts with its whole size, which is divided like the others.
"""

import logging
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import main_thread
from time import monotonic, thread_time
from typing import NamedTuple

from rocksdict import DbClosedError

from allsource.storage.model.printable import pluralize
from allsource.storage.rocksdb import keys
from allsource.storage.rocksdb.database import BlobFile, Database
from allsource.storage.rocksdb.file_shares import blob_shares, table_shares
from allsource.storage.rocksdb.reclaim import is_linked, unshared
from allsource.storage.rocksdb.tables import Table, tables_by_name
from allsource.storage.rocksdb.working_space import property_of
from allsource.storage.rocksdb.written import Written

ROUND_S = 0.5
"""A round reads files for so long, and extrapolates to the others."""
REST = 30
"""After a round, the thread rests for this multiple of the CPU time that it has used."""
WARNING_INTERVAL_S = 3600.0
"""A failure that lasts is logged again after this time."""
_FIRST_WAIT_S = 0.05
_BYTES_MIN = 1 << 10
"""For a replica that fills no block of a table."""
_ROW_BYTES, _STORED_ROW_SHARE = 50, 0.6
"""A typical index row in a batch, and how much of that a table needs."""
_UNEXPLAINED_MAX = 1.05
"""A blob file is measured again if its shares exceed its live bytes by this factor."""

_log = logging.getLogger("allsource.storage")


class _Measured(NamedTuple):
    """The result of a round."""

    files: Counter[int]
    """By partition."""
    flushed_entries: int = 0
    flushed_rows: int = 0
    """These two say how much of each `WrittenBytes.total` those files hold."""
    is_complete: bool = False
    rests_until: float = 0.0
    harmless_checkpoints: int | None = None
    """The version of the checkpoints, if they keep at most half of the files."""


class _Files:
    """The shares of all live files. Only the thread uses it."""

    def __init__(self, database: Database, partitions: int) -> None:
        self._database = database
        self._partitions = partitions
        self._shares: dict[str, dict[int, int] | None] = {}
        """By file name; None if the file is unreadable."""
        self._garbage: dict[str, int] = {}
        """What each blob file had when it was measured."""
        self.unreadable: dict[str, str] = {}
        """By the name of a live file, why it has no shares."""

    def forget(self, partitions: Iterable[int]) -> None:
        for partition in partitions:
            for shares in filter(None, self._shares.values()):
                shares.pop(partition, None)

    def measure(self, tables: Mapping[str, Table], blobs: Mapping[str, BlobFile]) -> bool:
        """Returns whether the time was enough for all files."""
        self._shares = {name: s for name, s in self._shares.items() if name in tables or name in blobs}
        self._garbage = {name: size for name, size in self._garbage.items() if name in blobs}
        self.unreadable = {name: why for name, why in self.unreadable.items() if name in self._shares}
        due = [name for name in tables if name not in self._shares]
        due += [name for name, file in blobs.items() if self._is_due(name, file)]
        # First the tables that need no read. By hash, the next files are a sample of all ages.
        due.sort(key=lambda name: (name in blobs or len(self._span(tables[name])) > 1, hash(name)))
        end = monotonic() + ROUND_S
        for name in due:
            try:
                if name in blobs:
                    self._garbage[name] = blobs[name].garbage
                    self._shares[name] = blob_shares(self._database, blobs[name])
                else:
                    self._shares[name] = self._of_table(name, tables[name])
            except FileNotFoundError:  # a compaction has removed it; `file_watch` reports a lost file
                self._shares[name] = None
            except DbClosedError:  # the file is not at fault, so it stays due
                self._shares.pop(name, None)
                raise
            except Exception as error:
                self._shares[name], self.unreadable[name] = None, repr(error)
            if monotonic() > end:
                return False
        return True

    def _is_due(self, name: str, file: BlobFile) -> bool:
        if name not in self._shares:
            return True
        counted = sum((self._shares[name] or {}).values())
        return file.garbage != self._garbage[name] and counted > _UNEXPLAINED_MAX * (
            file.size - file.garbage
        )

    def _of_table(self, name: str, table: Table) -> dict[int, int]:
        span = self._span(table)
        return table_shares(self._database.path / name, span) if len(span) > 1 else {span.start: table.size}

    def _span(self, table: Table) -> range:
        return range(
            keys.partition_of(table.first), min(keys.partition_of(table.last) + 1, self._partitions)
        )

    def total(self, sizes: Mapping[str, int], held: Collection[int]) -> Counter[int]:
        """The sum over files with these live bytes. Those without shares are divided like the others."""
        found: Counter[int] = Counter()
        unknown = 0
        for name, size in sizes.items():
            if (shares := self._shares.get(name)) is None:
                unknown += size
            else:
                found.update(shares)
        return found + _divided(unknown, found or Counter(held))


class ReplicaSizes:
    """The sizes of one store. Call it from the writing thread. No method raises an error."""

    def __init__(self, database: Database, partitions: int, checkpoints: Path) -> None:
        """`checkpoints` is the folder of the operator's checkpoints."""
        self._database = database
        self._checkpoints = checkpoints
        self._files = _Files(database, partitions)
        self.written = Written()
        """The store counts its writes here."""
        self._entries, self._rows = self.written.entries, self.written.rows
        self._thread = ThreadPoolExecutor(1, "allsource-sizes")  # starts with the first round
        self._round: Future[_Measured | None] | None = None
        self._measured: _Measured | None = None
        self._versions: list[int] = []
        """Of the column families and the checkpoints, when the last round began."""
        self._dropped: set[int] = set()
        """Since then."""
        self._is_closed = False
        self._quiet_until: dict[str, float] = {}
        """By the template of a warning, when it may be logged again."""

    def dropped(self, partition: int) -> None:
        """Stop counting what the partition has stored so far."""
        self._dropped.add(partition)
        self._entries.forget(partition)
        self._rows.forget(partition)

    def of(self, held: Collection[int]) -> dict[int, int]:
        """The bytes of each partition that the store holds."""
        if not self._is_closed:
            with self._reporting_errors():
                self._refresh(held)
        files, flushed_entries, flushed_rows, *_ = self._measured or _Measured(Counter())
        sizes = Counter({p: size for p, size in files.items() if p not in self._dropped})
        sizes += self._entries.since(flushed_entries)
        rows = self._rows.since(flushed_rows)
        return {p: max(_BYTES_MIN, sizes[p] + int(_STORED_ROW_SHARE * rows[p])) for p in held}

    def unowned(self, held: Collection[int]) -> int:
        """The bytes of the live files and write buffers that belong to none of these partitions."""
        with self._reporting_errors():
            files = self._sum(keys.BY_PARTITION, "live-sst-files-size", "live-blob-file-size")
            entries, rows = self._buffered()
            return max(0, files + entries + int(_STORED_ROW_SHARE * rows) - sum(self.of(held).values()))
        return 0

    @property
    def is_checkpointed(self) -> bool:
        """Whether checkpoints keep most of the files. New ones are assumed to, until they are measured."""
        measured = self._measured or _Measured(Counter())
        return self.has_checkpoints() and measured.harmless_checkpoints != self._checkpoints_version()

    def has_checkpoints(self) -> bool:
        """Whether an operator's checkpoint exists."""
        with suppress(OSError):
            return any(self._checkpoints.iterdir())
        return False

    def close(self) -> None:
        """Wait for the thread, which uses the database."""
        self._is_closed = True
        self._thread.shutdown(cancel_futures=True)

    @contextmanager
    def _reporting_errors(self) -> Iterator[None]:
        """End the block at an error, and log it unless it is expected."""
        try:
            yield
        except DbClosedError:
            pass  # the store is closed, or a repair has replaced a family
        except Exception as error:
            if main_thread().is_alive():  # a process that exits refuses to start a round
                self._warn("the sizes of the replicas in %s may be out of date: %s", repr(error))

    def _warn(self, template: str, *values: object) -> None:
        """Log a template whose first field is the path. It gets no exception, which would keep handles."""
        if monotonic() >= self._quiet_until.get(template, 0.0):
            self._quiet_until[template] = monotonic() + WARNING_INTERVAL_S
            _log.warning(template, self._database.path, *values)

    def _refresh(self, held: Collection[int]) -> None:
        if self._measured is None:
            stored = self._sum(keys.BY_PARTITION, "live-sst-files-size", "live-blob-file-size")
            self._measured = _Measured(_divided(stored, Counter(held)))
            wait([self._start_round(held)], _FIRST_WAIT_S)
        if self._round is not None:
            if not self._round.done():
                return
            self._measured = self._round.result() or self._measured._replace(is_complete=False)
            self._round = None
        is_current = self._measured.is_complete and self._versions == self._current_versions()
        if not is_current and monotonic() >= self._measured.rests_until:
            self._start_round(held)

    def _start_round(self, held: Collection[int]) -> Future[_Measured | None]:
        assert self._measured is not None
        versions = self._current_versions()
        entries, rows = self._buffered()  # the other thread could see a write that is not counted yet
        flushed = self._entries.total - entries, self._rows.total - rows
        if versions != self._versions:  # a flush may have ended here
            self._entries.begin_slice()
            self._rows.begin_slice()
        self._versions = versions
        dropped, self._dropped = self._dropped, set()
        for partition in dropped:
            self._measured.files.pop(partition, None)
        self._round = self._thread.submit(self._measure, held, dropped, flushed)
        return self._round

    def _measure(
        self, held: Collection[int], dropped: Collection[int], flushed: tuple[int, int]
    ) -> _Measured | None:
        """One round, in the thread."""
        began_s, database, files = thread_time(), self._database, self._files
        files.forget(dropped)
        with self._reporting_errors():
            checkpoints = self._checkpoints_version()
            blobs = {file.path.name: file for file in database.blob_files()}
            tables: dict[str, Table] = {}
            for role in keys.BY_PARTITION:
                tables |= tables_by_name(database.families[role])
            is_complete = files.measure(tables, blobs)
            if files.unreadable:
                self._warn(
                    "the sizes of the replicas in %s are rough, because %s cannot be parsed, such as %s:"
                    " %s. Their sum is right. Run `allsource verify`; if it finds no damage, report this",
                    pluralize(len(files.unreadable), "file"),
                    *min(files.unreadable.items()),
                )
            sizes = files.total({name: table.size for name, table in tables.items()}, held)
            sizes += files.total({name: file.size - file.garbage for name, file in blobs.items()}, held)
            is_checkpointed = self.has_checkpoints() and 2 * self._kept_bytes(tables, blobs) > sizes.total()
            rests_until = monotonic() + REST * (thread_time() - began_s)
            return _Measured(
                sizes, *flushed, is_complete, rests_until, None if is_checkpointed else checkpoints
            )
        return None

    def _kept_bytes(self, tables: Mapping[str, Table], blobs: Mapping[str, BlobFile]) -> int:
        """What no drop can free while the checkpoints exist. Blob files are collected oldest first."""
        files = list(blobs.values())
        kept = sum(table.size for name, table in tables.items() if is_linked(self._database.path / name))
        return kept + sum(file.size for file in files[unshared(files) :])

    def _buffered(self) -> tuple[int, int]:
        """The entries and the index rows in the write buffers, in the bytes that `written` counts."""
        rows = self._sum(keys.INDEXES, "num-entries-active-mem-table", "num-entries-imm-mem-tables")
        rows -= self._sum(keys.INDEXES, "num-deletes-active-mem-table", "num-deletes-imm-mem-tables")
        return self._sum([keys.EVENTS], "cur-size-all-mem-tables"), rows * _ROW_BYTES

    def _current_versions(self) -> list[int]:
        versions = [self._sum([role], "current-super-version-number") for role in keys.BY_PARTITION]
        return [*versions, self._checkpoints_version()]

    def _checkpoints_version(self) -> int:
        with suppress(OSError):
            return self._checkpoints.stat().st_mtime_ns
        return 0

    def _sum(self, roles: Iterable[str], *names: str) -> int:
        families = [self._database.families[role] for role in roles]
        return sum(property_of(each, name) for each in families for name in names)


def _divided(size: int, weights: Counter[int]) -> Counter[int]:
    total = max(1, weights.total())
    return Counter({partition: size * weight // total for partition, weight in weights.items()})
