"""The size of a replica is that of a store that holds nothing else."""

import logging
import shutil
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from pathlib import Path
from random import Random
from threading import Event
from time import monotonic, sleep
from unittest.mock import Mock

import pytest

from allsource.storage.files.directory import claim_existing
from allsource.storage.interface import OnLocalDisk
from allsource.storage.model.entry import EVENTS, Entry, make_entry
from allsource.storage.model.log import PartitionWrite
from allsource.storage.rocksdb import reclaim, sizes
from allsource.storage.rocksdb.copying.sending import Source
from allsource.storage.rocksdb.file_shares import blob_shares, table_shares
from allsource.storage.rocksdb.keys import partition_prefix
from allsource.storage.rocksdb.options import RocksOptions
from allsource.storage.rocksdb.storage import RocksStorage
from allsource.storage.rocksdb.tables import tables_by_name
from tests.releases.builds import RELEASES
from tests.releases.stores import unpack
from tests.storage.logs import labelled, part
from tests.support.copying import copy
from tests.support.rocksdb import copy_while_open, open_rocks, wait_until_idle

pytestmark = pytest.mark.long

KIB = 1 << 10
HUGE, TINY, MIXED, NEARLY_EMPTY, TEXT = range(5)
Logs = Mapping[int, list[Entry]]


@pytest.fixture(autouse=True)
def no_rest(monkeypatch) -> None:
    monkeypatch.setattr(sizes, "REST", 0)


def log_of(partition: int, payloads: list[bytes], labels: int = 0) -> list[Entry]:
    return [
        make_entry(
            partition=partition,
            index=index,
            term=1,
            kind=EVENTS,
            first_position=index,
            timestamp_us=index,
            appends=[labelled(part(f"s{index}", 1, data=data), *[f"{n}:{index}" for n in range(labels)])],
        )
        for index, data in enumerate(payloads, 1)
    ]


@pytest.fixture(scope="module")
def logs() -> Logs:
    random = Random(1)
    return {
        HUGE: log_of(HUGE, [random.randbytes(900 * KIB) for _ in range(6)]),
        TINY: log_of(TINY, [b"1"] * 6000, labels=4),
        MIXED: log_of(
            MIXED, [random.randbytes(random.choice([9, 2000, 5000, 40_000])) for _ in range(400)]
        ),
        NEARLY_EMPTY: log_of(NEARLY_EMPTY, [random.randbytes(5000)]),
        TEXT: log_of(TEXT, [random.randbytes(100).hex().encode() * (n % 40) for n in range(2000)]),
    }


def opened(path: Path) -> RocksStorage:
    return open_rocks(path, partition_count=8, options=RocksOptions(write_buffer_bytes=32 << 20))


def flush(storage: RocksStorage) -> None:
    for family in storage.database.families.values():
        family.flush(wait=True)
    wait_until_idle(storage)


def fill(storage: RocksStorage, logs: Logs, files: int = 3) -> None:
    """Every file mixes the partitions."""
    for n in range(files):
        pieces = {p: log[len(log) * n // files : len(log) * (n + 1) // files] for p, log in logs.items()}
        storage.write([PartitionWrite(p, entries=entries) for p, entries in pieces.items()])
        flush(storage)


def used(path: Path, suffixes: tuple[str, ...] = (".sst", ".blob")) -> int:
    total = 0
    for file in (path / "db").iterdir():
        with suppress(FileNotFoundError):
            total += file.stat().st_size if file.suffix in suffixes else 0
    return total


@pytest.fixture(scope="module")
def truth(logs, tmp_path_factory) -> dict[int, int]:
    found = {}
    for partition, log in logs.items():
        with closing(opened(path := tmp_path_factory.mktemp("alone"))) as storage:
            empty = used(path)
            fill(storage, {partition: log}, files=1)
            found[partition] = used(path) - empty
    return found


def wait_for(condition: Callable[[], bool], shown: Callable[[], object]) -> None:
    deadline = monotonic() + 30
    while not condition():
        assert monotonic() < deadline, shown()
        sleep(0.01)


def shows(storage: RocksStorage, truth: Mapping[int, int], share: float = 0.05) -> None:
    wanted = pytest.approx(truth, rel=share, abs=48 * KIB)
    wait_for(lambda: storage.replica_bytes() == wanted, lambda: (storage.replica_bytes(), truth))


def without(sizes: Mapping[int, int], *partitions: int) -> dict[int, int]:
    return {partition: size for partition, size in sizes.items() if partition not in partitions}


def test_replicas_of_all_kinds_are_measured_in_shared_files_and_after_a_crash(
    tmp_path, logs, truth
) -> None:
    with closing(opened(tmp_path / "live")) as storage:
        assert isinstance(storage, OnLocalDisk)
        assert storage.replica_bytes() == {}
        fill(storage, logs)
        shows(storage, truth)
        assert storage.reclaimable_bytes() == 0
        copy_while_open(storage, tmp_path / "live", tmp_path / "crashed")
    with closing(opened(tmp_path / "crashed")) as storage:
        shows(storage, truth)
        for family in storage.database.families.values():
            family.compact_range(None, None)
        shows(storage, truth)


def test_write_buffers_count_at_once_and_only_until_their_flush(tmp_path, logs, truth) -> None:
    with closing(opened(tmp_path)) as storage:
        fill(storage, {HUGE: logs[HUGE]})
        shows(storage, {HUGE: truth[HUGE]})
        storage.write([PartitionWrite(p, entries=logs[p]) for p in (MIXED, NEARLY_EMPTY)])
        wanted = without(truth, TINY, TEXT)
        assert storage.replica_bytes() == pytest.approx(wanted, rel=0.05, abs=16 * KIB)
        storage.write([PartitionWrite(TINY, entries=logs[TINY])])
        logged = used(tmp_path, (".log",)) - truth[MIXED]
        assert truth[TINY] * 0.8 < storage.replica_bytes()[TINY] < logged
        flush(storage)
        shows(storage, without(truth, TEXT))


def test_a_write_during_a_round_counts_only_for_its_replica(tmp_path, monkeypatch, logs, truth) -> None:
    with closing(opened(tmp_path)) as storage:
        fill(storage, {MIXED: logs[MIXED]})
        thread, is_written, commit = storage._sizes._thread, Event(), storage._commit
        thread.submit(is_written.wait, 60)
        storage.replica_bytes()  # its round waits for the thread

        def commit_and_measure(batch) -> None:
            commit(batch)
            is_written.set()
            thread.submit(lambda: None).result(60)

        monkeypatch.setattr(storage, "_commit", commit_and_measure)
        storage.write([PartitionWrite(HUGE, entries=logs[HUGE][:1])])
        shows(storage, {MIXED: truth[MIXED], HUGE: truth[HUGE] // len(logs[HUGE])})


@pytest.mark.parametrize("restarts", [False, True])
def test_a_dropped_replica_is_reclaimable_until_its_space_is_free(
    tmp_path, monkeypatch, logs, truth, restarts
) -> None:
    may_compact, compact = Event(), reclaim.Reclaimer._compact
    monkeypatch.setattr(reclaim.Reclaimer, "_compact", lambda *a: may_compact.wait(60) and compact(*a))
    monkeypatch.setattr(reclaim, "RETRY_S", 0.01)
    path, kept = tmp_path / "data", without(truth, HUGE, TINY)
    storage = opened(path)

    def adds_up() -> bool:
        return used(path) - storage.reclaimable_bytes() == pytest.approx(sum(kept.values()), rel=0.05)

    try:
        fill(storage, logs)
        shows(storage, truth)
        storage.checkpoint(tmp_path / "checkpoint")  # it delays the collection of blob files
        storage.drop(HUGE, TINY)
        assert storage.replica_bytes().keys() == kept.keys()
        assert adds_up()
        may_compact.set()
        wait_until_idle(storage)
        if restarts:
            storage.close()
            storage = opened(path)
        wait_for(adds_up, storage.reclaimable_bytes)
        assert storage.reclaimable_bytes() > 0.95 * truth[HUGE]
        storage.write([PartitionWrite(HUGE, entries=logs[HUGE][:1])])
        kept[HUGE] = truth[HUGE] // len(logs[HUGE])
        if not restarts:  # after a restart, the old copy of an entry looks like the new one
            shows(storage, kept)
        flush(storage)
        shutil.rmtree(tmp_path / "checkpoint")
        wait_for(lambda: storage.reclaimable_bytes() == 0 and adds_up(), storage.reclaimable_bytes)
        shows(storage, kept)
    finally:
        may_compact.set()
        storage.close()


def test_removed_entries_shrink_only_their_own_replica(tmp_path, logs, truth) -> None:
    with closing(opened(tmp_path)) as storage:
        fill(storage, logs)
        shows(storage, truth)
        storage.rewrite(HUGE, log_of(HUGE, [b"1"] * 5), {})
        flush(storage)
        storage.database.events.compact_range(None, None)
        assert any(file.garbage for file in storage.database.blob_files())
        left = {**truth, HUGE: truth[HUGE] // 6}
        shows(storage, left)
        assert storage.reclaimable_bytes() == 0, "nothing collects this garbage"
        storage.purge()
        shows(storage, left)
        assert sum(storage.replica_bytes().values()) == pytest.approx(used(tmp_path), rel=0.05)


@pytest.mark.parametrize("damage", ["random", "truncated", "deleted"])
def test_unreadable_files_still_count_and_raise_nothing(tmp_path, logs, truth, damage) -> None:
    with closing(opened(tmp_path)) as storage:
        fill(storage, logs)
        for file in [*tmp_path.glob("db/*.sst"), *tmp_path.glob("db/*.blob")]:
            file.write_bytes(Random(2).randbytes(file.stat().st_size if damage == "random" else 9))
            if damage == "deleted":
                file.unlink()
        assert sum(measure_once(storage).values()) == pytest.approx(sum(truth.values()), rel=0.05)
    assert storage.replica_bytes().keys() == truth.keys()
    assert storage.reclaimable_bytes() == 0


def measure_once(storage: RocksStorage) -> dict[int, int]:
    storage.replica_bytes()
    storage._sizes._thread.submit(lambda: None).result(60)
    return dict(storage.replica_bytes())


def problems(caplog) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize(
    ("suffix", "offset"),
    [(".sst", -12), (".sst", -1), (".sst", -58), (".blob", 0), (".blob", 4), (".blob", 13), (".blob", 30)],
    ids=["version", "magic", "compression", "blob magic", "blob version", "blob compression", "record"],
)
def test_a_file_of_an_unknown_format_is_reported_once_and_still_counts(
    tmp_path, caplog, logs, truth, suffix, offset
) -> None:
    with closing(opened(tmp_path)) as storage:
        fill(storage, logs)
        file = max(tmp_path.glob(f"db/*{suffix}"), key=lambda each: each.stat().st_size)
        with file.open("r+b") as changed:
            changed.seek(offset % file.stat().st_size)
            changed.write(b"\x07")
        wait_for(lambda: bool(measure_once(storage) and problems(caplog)), lambda: "no warning")
        storage.write([PartitionWrite(5, entries=log_of(5, [b"1"]))])
        storage.database.ids.flush(wait=True)
        assert sum(measure_once(storage).values()) == pytest.approx(sum(truth.values()), rel=0.05)
    (warning,) = problems(caplog)
    assert file.name in warning


def test_a_removed_file_and_a_closed_store_are_not_reported(tmp_path, caplog, logs) -> None:
    with closing(opened(tmp_path)) as storage:
        fill(storage, {p: logs[p] for p in (HUGE, MIXED)})
        next(tmp_path.glob("db/*.blob")).unlink()
        measure_once(storage)
    assert storage.replica_bytes().keys() == {HUGE, MIXED}
    assert problems(caplog) == []


@pytest.mark.parametrize("failing", ["tables_by_name", "property_of"], ids=["thread", "caller"])
def test_an_unexpected_error_is_reported_once_and_measuring_goes_on(
    tmp_path, monkeypatch, caplog, logs, truth, failing
) -> None:
    with closing(opened(tmp_path)) as storage:
        fill(storage, logs)
        with monkeypatch.context() as patch:
            patch.setattr(sizes, failing, Mock(side_effect=TypeError("a bug")))
            for _ in range(3):
                assert measure_once(storage).keys() == truth.keys()
        shows(storage, truth)
    (warning,) = problems(caplog)
    assert "a bug" in warning


def test_each_file_is_read_once_also_if_that_takes_many_rounds(tmp_path, monkeypatch, logs, truth) -> None:
    read = []
    monkeypatch.setattr(sizes, "ROUND_S", 0)
    monkeypatch.setattr(
        sizes, "blob_shares", lambda db, file: read.append(file.path) or blob_shares(db, file)
    )
    with closing(opened(tmp_path)) as storage:
        fill(storage, {p: logs[p] for p in (HUGE, MIXED)})
        shows(storage, {p: truth[p] for p in (HUGE, MIXED)})
        fill(storage, {TEXT: logs[TEXT]})
        files = sorted(tmp_path.glob("db/*.blob"))
        wait_for(lambda: bool(storage.replica_bytes()) and len(read) >= len(files), lambda: read)
        shows(storage, without(truth, TINY, NEARLY_EMPTY))
        assert sorted(read) == files


def test_a_replica_that_arrives_as_tables_is_measured(tmp_path, logs, truth) -> None:
    with closing(opened(tmp_path / "sender")) as sender, closing(opened(tmp_path / "target")) as target:
        fill(sender, logs)
        sender.checkpoint(tmp_path / "checkpoint")
        fill(target, without(logs, TINY, MIXED))
        shows(target, without(truth, TINY, MIXED))
        with closing(Source(tmp_path / "checkpoint")) as source:
            grown = {}
            for partition in (TINY, MIXED):
                before = used(target.path)
                copy(source, target, partition)
                flush(target)
                grown[partition] = used(target.path) - before
        shows(target, truth | grown)


def test_a_table_that_only_deletes_ranges_belongs_to_no_partition(tmp_path) -> None:
    """The drop of several replicas on an idle node flushes such a table."""
    with closing(opened(tmp_path)) as storage:
        events = storage.database.events
        events.delete_range(partition_prefix(HUGE), partition_prefix(TEXT))
        events.flush()
        (name,) = tables_by_name(events)
        assert table_shares(storage.database.path / name, range(TEXT + 1)) == {}


@pytest.mark.parametrize("commit", RELEASES)
def test_the_files_of_earlier_releases_are_divided_among_their_partitions(tmp_path, commit) -> None:
    with closing(RocksStorage(claim_existing(unpack(commit, "repository", tmp_path)))) as storage:
        flush(storage)
        every = range(storage.partition_count + 1)
        assert set(storage.replica_bytes()) == {p for p in every if storage.load(p).last_index}
        for name, table in tables_by_name(storage.database.events).items():
            shares = table_shares(storage.database.path / name, every)
            assert sum(shares.values()) == pytest.approx(table.size, abs=len(every))
        for file in storage.database.blob_files():
            assert sum(blob_shares(storage.database, file).values()) == pytest.approx(file.size, abs=64)
