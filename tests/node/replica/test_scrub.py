"""The scrub reads all data within its rate limit, and has corrupt data replaced."""

import re
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from random import Random

import pytest
import structlog

from allsource.node.replica.scrub import (
    IDLE_PAUSE_S,
    INDEX_STEP_BYTES,
    PASS_EVERY_S,
    REPAIR_BYTES_PER_S,
    STEP_BYTES,
    Scrub,
)
from allsource.storage.files.directory import claim_existing
from allsource.storage.interface import Checked, Storage, Suspect
from allsource.storage.memory import MemoryStorage
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import Corrupt
from allsource.storage.rocksdb import keys
from allsource.storage.rocksdb.storage import RocksStorage
from tests.storage.logs import LogModel
from tests.support.rocksdb import (
    copy_while_open,
    damaged_partitions,
    flip,
    open_rocks,
    with_a_damaged_block,
)

pytestmark = pytest.mark.long

RATE = 1 << 20


class Bench:
    """A scrub whose pauses are ended by the test."""

    def __init__(self, storage: Storage, partitions: int = 4, rate: int = RATE) -> None:
        self.now_s = 1_700_000_000.0
        self.found: list[int] = []
        self.hosted = set(range(partitions))
        self._due: Callable[[], None] = lambda: None
        self.pause_s = self.cpu_s = 0.0
        self.load = 1.0
        self.scrub = Scrub(
            storage,
            partitions,
            lambda partition: partition in self.hosted,
            self._quarantine,
            rate,
            call_later=self._call_later,
            now_s=lambda: self.now_s,
            cpu_s=lambda: self.cpu_s,
            log=structlog.get_logger(),
        )
        self.scrub.start()

    def _quarantine(self, partition: int, fault: Corrupt) -> None:
        self.found.append(partition)
        self.hosted.remove(partition)

    def cancel(self) -> None:
        """The bench acts as its own timer handle."""

    def _call_later(self, pause_s: float, turn: Callable[[], None]) -> Bench:
        self.pause_s, self._due = pause_s, turn
        return self

    def turn(self) -> None:
        self.now_s += self.pause_s
        self.cpu_s += self.load * self.pause_s
        self._due()

    def run_until(self, is_so: Callable[[], object]) -> None:
        for _ in range(10_000):
            if is_so():
                return
            self.turn()
        raise AssertionError("it never came to that")


def filled(partitions: int = 4) -> tuple[MemoryStorage, int]:
    """A storage with a log in every other partition, and the size of all records."""
    storage, size = MemoryStorage(partition_count=partitions - 1), 0
    for partition in range(0, partitions, 2):
        log = LogModel(partition)
        entries = [log.events(("a", 1), data=Random(i).randbytes(9000)) for i in range(100)]
        storage.write([log.write(*entries)])
        size += sum(len(entry.record) for entry in log.entries)
    return storage, size


def test_storing_the_progress_does_not_wait_for_a_sync() -> None:
    class Slow(MemoryStorage):
        def put_meta(self, values):
            pytest.fail("this would block the event loop")

    storage = Slow(partition_count=3)
    bench = Bench(storage)
    bench.run_until(lambda: bench.scrub.passed_s)
    assert Bench(storage).scrub.passed_s == bench.scrub.passed_s


def test_a_pass_reads_everything_within_the_budget_and_then_pauses_for_a_day() -> None:
    storage, size = filled()
    bench = Bench(storage)
    began_s = bench.now_s
    bench.run_until(lambda: bench.scrub.passed_s)
    assert bench.scrub.bytes == size
    assert size / RATE <= bench.now_s - began_s <= size / RATE + 10
    bench.run_until(lambda: bench.scrub.bytes > size)
    assert bench.now_s - began_s >= PASS_EVERY_S
    assert bench.scrub.metrics()["scrub_last_pass_timestamp_seconds"] == int(began_s + size / RATE + 1)


def test_a_clock_that_was_ahead_does_not_suspend_the_scrub_for_a_year() -> None:
    storage, size = filled()
    bench = Bench(storage)
    bench.now_s += 365 * PASS_EVERY_S
    bench.run_until(lambda: bench.scrub.passed_s)
    bench.now_s -= 365 * PASS_EVERY_S
    began_s = bench.now_s
    bench.run_until(lambda: bench.scrub.bytes == 2 * size)
    assert bench.now_s - began_s < PASS_EVERY_S


def test_a_time_slice_is_short() -> None:
    storage, _ = filled()
    bench = Bench(storage)
    before, most = 0, 0
    while not bench.scrub.passed_s:
        bench.turn()
        before, most = bench.scrub.bytes, max(most, bench.scrub.bytes - before)
    assert 0 < most <= STEP_BYTES


def test_the_scrub_resumes_its_position_after_a_restart() -> None:
    storage, size = filled()
    first = Bench(storage)
    first.run_until(lambda: first.scrub.bytes > size / 2 + STEP_BYTES)
    again = Bench(storage)
    again.run_until(lambda: again.scrub.passed_s)
    assert again.scrub.bytes == size // 2
    assert again.scrub.passed_s
    third = Bench(storage)
    third.turn()
    assert (third.scrub.passed_s, third.pause_s) == (again.scrub.passed_s, 60), (
        "the pass of this day is over"
    )


def test_corruption_is_reported_once_and_the_other_partitions_are_read() -> None:
    storage, size = filled()
    record = storage.entries(2, 50, 50, 0)[0]
    record.record = record.record[:-1] + b"?"
    bench = Bench(storage)
    bench.run_until(lambda: bench.scrub.passed_s)
    assert bench.found == [2]
    assert size / 2 < bench.scrub.bytes < size


def test_the_scrub_can_be_disabled() -> None:
    storage, _ = filled()
    bench = Bench(storage, rate=0)
    for _ in range(100):
        bench.turn()
    assert bench.scrub.bytes == 0


@pytest.mark.parametrize("rate", [0, RATE])
def test_a_corrupt_block_is_found_and_replaced(tmp_path: Path, rate: int) -> None:
    with_a_damaged_block(tmp_path)
    storage = open_rocks(tmp_path)
    assert isinstance(storage, Suspect)
    bench = Bench(storage, rate=rate)
    if not rate:
        assert damaged_partitions(storage)  # a read has detected it
    bench.run_until(lambda: bench.found)
    assert storage.is_suspect
    for _ in range(100):
        bench.turn()
    assert storage.is_suspect
    assert bench.pause_s == 1, "it waits for the copy to go"
    assert len(bench.found) <= 2
    began_s = bench.now_s
    while storage.is_suspect:
        for partition in bench.found:
            storage.drop(partition)
        bench.turn()
    assert bench.now_s - began_s < 5 + (2 << 20) / REPAIR_BYTES_PER_S
    assert damaged_partitions(storage) == []
    storage.close()


def test_a_failing_storage_is_retried_later() -> None:
    class Failing(MemoryStorage):
        def check(self, partition: int, first: int, bytes_max: int) -> Checked:
            self._check_open()
            return super().check(partition, first, bytes_max)

    storage = Failing(partition_count=3)
    bench = Bench(storage)
    storage.close()
    bench.turn()
    assert bench.pause_s == 60
    assert bench.found == []


def with_indexes(path: Path, meta: dict[str, bytes] | None = None) -> list[LogModel]:
    """Two partitions with several blocks in every index."""
    logs = [LogModel(partition) for partition in range(2)]
    with closing(open_rocks(path)) as storage:
        for log in logs:
            names = [Random(f"{log.partition}/{number}").randbytes(20).hex() for number in range(250)]
            entries = [log.events((f"{{{name}}}", 1), marks=[Mark(name, 1, 1)]) for name in names]
            storage.write([log.write(*entries)])
        storage.put_meta(meta or {})
    return logs


def largest_table(path: Path, family: str) -> Path:
    """Opens the store read-only, because a normal start can compact the table away."""
    with closing(RocksStorage(claim_existing(path, read_only=True), read_only=True)) as storage:
        listing = storage._database.families[family].property_value("rocksdb.sstables")
    tables = [path / "db" / f"{int(number):06}.sst" for number in re.findall(r"^ (\d+):", listing, re.M)]
    return max(tables, key=lambda table: table.stat().st_size)


def corrupt_table(path: Path, family: str, where: float) -> None:
    table = largest_table(path, family)
    flip(table, int(table.stat().st_size * where))


@pytest.mark.parametrize("family", [name for name in keys.BY_PARTITION if name != keys.EVENTS])
@pytest.mark.parametrize("where", [0.2, 0.75])
def test_a_corrupt_index_is_found_and_rebuilt_from_the_log(
    tmp_path: Path, family: str, where: float
) -> None:
    logs = with_indexes(tmp_path)
    corrupt_table(tmp_path, family, where)
    with closing(open_rocks(tmp_path)) as storage:
        bench = Bench(storage)
        assert not storage.is_suspect
        bench.run_until(lambda: storage.is_suspect)
        assert not bench.scrub.passed_s
        bench.run_until(lambda: bench.scrub.passed_s)
        assert (storage.is_suspect, bench.found) == (False, [])
        assert [fault for log in logs for fault in storage.verify(log.partition)] == []


def test_corrupt_metadata_is_found_and_cannot_be_rebuilt(tmp_path: Path) -> None:
    with closing(open_rocks(tmp_path)) as storage:
        storage.put_meta({f"note/{number}": Random(number).randbytes(500) for number in range(100)})
    corrupt_table(tmp_path, keys.META, 0.5)
    with closing(open_rocks(tmp_path)) as storage:
        bench = Bench(storage)
        bench.run_until(lambda: storage.is_suspect)
        with pytest.raises(Corrupt, match="allsource cluster replace"):
            storage.repair_step(STEP_BYTES)
        bench.run_until(lambda: bench.scrub.passed_s)
        assert "allsource cluster replace" in bench.scrub.unrepairable


def test_corrupt_metadata_does_not_block_the_repair_of_an_index(tmp_path: Path) -> None:
    logs = with_indexes(
        tmp_path, {f"note/{number}": Random(number).randbytes(500) for number in range(100)}
    )
    corrupt_table(tmp_path, keys.META, 0.5)
    corrupt_table(tmp_path, keys.IDS, 0.75)  # in partition 1, which is read after the metadata
    with closing(open_rocks(tmp_path)) as storage:
        bench = Bench(storage)
        bench.run_until(lambda: bench.scrub.passed_s)
        assert bench.scrub.unrepairable
        assert [fault for log in logs for fault in storage.verify(log.partition)] == []


def corrupt_table_footers(path: Path, families: list[str], before_end: int) -> None:
    """RocksDB reads the end of a table when it opens the database."""
    for table in [largest_table(path, family) for family in families]:
        flip(table, table.stat().st_size - before_end)


@pytest.mark.parametrize(
    "families", [[keys.IDS], [keys.STREAMS, keys.TAGS, keys.PARTITION_INDEX, keys.MARKS]]
)
@pytest.mark.parametrize("before_end", [3, 40, 700])
def test_an_index_that_keeps_the_database_from_opening_is_rebuilt(
    tmp_path: Path, families: list[str], before_end: int
) -> None:
    logs = with_indexes(tmp_path)
    corrupt_table_footers(tmp_path, families, before_end)
    with closing(open_rocks(tmp_path)) as storage:
        for log in logs:
            assert storage.entries(log.partition, 1, 1000, 1 << 30) == log.entries
            assert all(storage.place_of_append(log.partition, e.parts[0].first_id) for e in log.entries)
            assert list(storage.verify(log.partition)) == []


@pytest.mark.parametrize("family", [keys.EVENTS, keys.META])
def test_a_table_that_cannot_be_rebuilt_keeps_the_database_from_opening(
    tmp_path: Path, family: str
) -> None:
    with_indexes(tmp_path)
    corrupt_table_footers(tmp_path, [keys.IDS, family], 700)
    before = {file: file.read_bytes() for file in tmp_path.glob("db/[0-9M]*")}
    with pytest.raises(Corrupt):
        open_rocks(tmp_path)
    assert {file: file.read_bytes() for file in tmp_path.glob("db/[0-9M]*")} == before


def test_the_rebuild_of_an_index_skips_no_corrupt_record_of_the_write_ahead_log(tmp_path: Path) -> None:
    live, path, log = tmp_path / "live", tmp_path / "data", LogModel(2)
    with_indexes(live)
    with closing(open_rocks(live)) as storage:
        for number in range(20):
            storage.write([log.write(log.events(("a", 1), data=Random(number).randbytes(9000)))])
        storage.sync()
        copy_while_open(storage, live, path)
    corrupt_table_footers(path, [keys.IDS], 700)
    flip(max(path.glob("db/*.log")), 50_000)
    before = {file: file.read_bytes() for file in path.glob("db/[0-9M]*")}
    with pytest.raises(Corrupt):
        open_rocks(path)
    assert {file: file.read_bytes() for file in path.glob("db/[0-9M]*")} == before


def test_a_pass_reads_each_index_row_once_in_short_time_slices(tmp_path: Path) -> None:
    with_indexes(tmp_path)
    with closing(open_rocks(tmp_path)) as storage:
        rows = [row for name in keys.COLUMN_FAMILIES[1:] for row in storage._database.scan(name, b"")]
        bench = Bench(storage)
        bench.hosted.clear()  # no log is read
        before, most = 0, 0
        while not bench.scrub.passed_s:
            bench.turn()
            before, most = bench.scrub.bytes, max(most, bench.scrub.bytes - before)
    assert bench.scrub.bytes == sum(len(key) + len(value) for key, value in rows)
    assert INDEX_STEP_BYTES <= most < INDEX_STEP_BYTES + 100


def test_the_scrub_continues_after_an_unexpected_error(monkeypatch):
    bench = Bench(filled()[0])
    bench.pause_s = 0
    with monkeypatch.context() as patched:
        patched.setattr(Scrub, "_verify_more", lambda _: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            bench.turn()
    assert bench.pause_s > 0


def test_a_repair_uses_the_idle_time_and_reports_its_progress(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr("allsource.node.replica.scrub.BACKGROUND_GRACE_S", float("inf"))  # a fast disk
    with_a_damaged_block(tmp_path)
    with closing(open_rocks(tmp_path)) as storage:
        storage.drop(*damaged_partitions(storage))
        bench, shown = Bench(storage), []
        for bench.load, pause_s in (0, IDLE_PAUSE_S), (1, STEP_BYTES / REPAIR_BYTES_PER_S):
            bench.turn()
            assert bench.pause_s == pytest.approx(pause_s)
            [warning] = bench.scrub.warnings("n1")
            shown += map(int, re.findall(r"(\d+)%", warning.message))
        assert 0 <= shown[0] < shown[1] <= 100
        assert "1 minute" in warning.message
        bench.run_until(lambda: not storage.is_suspect)
        assert not list(bench.scrub.warnings("n1"))
