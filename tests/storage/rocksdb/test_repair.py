"""A corrupt table file is removed while the store stays online."""

import gc
import shutil
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from itertools import count
from pathlib import Path
from random import Random

import pytest

from allsource.node.reconcile import local_replicas
from allsource.storage.files.directory import claim_existing
from allsource.storage.model.errors import Corrupt, DiskFull
from allsource.storage.rocksdb import keys, purge
from allsource.storage.rocksdb.pressure import FreeSpace, Pressure
from allsource.storage.rocksdb.storage import RocksStorage
from allsource.storage.rocksdb.tables import table_names
from tests.storage.contract import LABELS, check_equal
from tests.storage.logs import LogModel
from tests.support.rocksdb import (
    biggest_table,
    compact,
    copy_while_open,
    damaged_partitions,
    flip,
    open_rocks,
    takes_no_write,
    with_a_damaged_block,
)

pytestmark = pytest.mark.long


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """A directory with a corrupt block of events."""
    with_a_damaged_block(tmp_path / "data")
    return tmp_path / "data"


def dropped(storage: RocksStorage) -> list[LogModel]:
    """Drop the corrupt partitions, and return the current logs of all partitions."""
    damaged = damaged_partitions(storage)
    assert damaged
    assert storage.is_suspect
    for partition in damaged:
        storage.drop(partition)
    return [LogModel(p, storage.entries(p, 1, 100, 1 << 30)) for p in range(4)]


def change(logs: list[LogModel], storage: RocksStorage, random: Random) -> None:
    """Change a log as a cluster may at any time."""
    log = random.choice(logs)
    if random.random() < 0.3 and log.entries:
        first = random.randint(max(1, len(log.entries) - 8), len(log.entries))
        log.cut(first)
        storage.write([log.write(truncate_from=first)])
    else:
        seed = random.getrandbits(30)
        storage.write(
            [log.write(log.events(("s", 1), ("{t}", 2), term=2, seed=seed, labels=LABELS[: seed % 2]))]
        )


def assert_repaired(storage: RocksStorage, logs: list[LogModel]) -> None:
    assert not storage.is_suspect
    compact(storage)
    assert not takes_no_write(storage)
    for log in logs:
        check_equal(storage, [replace(log, hard=storage.load(log.partition).hard)])


@pytest.mark.parametrize("seed", range(3))
def test_a_corrupt_file_is_replaced_during_writes(path: Path, seed: int) -> None:
    random = Random(seed)
    storage = open_rocks(path)
    logs = dropped(storage)
    while storage.repair_step(random.choice((1, 5000, 50_000))):
        for _ in range(3):
            change(logs, storage, random)
    assert_repaired(storage, logs)
    assert not storage.repair_step(1)
    storage.close()
    again = open_rocks(path)
    assert_repaired(again, logs)
    again.close()


def test_corruption_found_during_close_is_reported_and_remembered(path: Path) -> None:
    storage = open_rocks(path)
    compact(storage)
    assert not storage.is_suspect
    with pytest.raises(Corrupt, match="checksum mismatch"):
        storage.close()
    del storage
    gc.collect()
    again = open_rocks(path)
    assert again.is_suspect
    assert not takes_no_write(again)
    again.close()


def test_a_checkpoint_that_shares_a_corrupt_file_is_suspect(path: Path) -> None:
    storage = open_rocks(path)
    logs = dropped(storage)
    storage.checkpoint(path.with_name("damaged"))
    while storage.repair_step(1 << 20):
        pass
    storage.checkpoint(path.with_name("mended"))
    storage.close()
    for name, is_suspect in (("damaged", True), ("mended", False)):
        copy = RocksStorage(claim_existing(path.with_name(name)))
        assert copy.is_suspect is is_suspect
        while copy.repair_step(1 << 20):
            pass
        assert_repaired(copy, logs)
        copy.close()


def test_a_partition_that_is_still_corrupt_is_named_and_must_be_dropped_first(path: Path) -> None:
    storage = open_rocks(path)
    damaged = damaged_partitions(storage)
    named = set()
    while True:
        try:
            if not storage.repair_step(20_000):
                break
        except Corrupt as fault:
            named.add(fault.details["partition"])
            storage.drop(fault.details["partition"])
    assert named >= set(damaged)
    assert_repaired(storage, [LogModel(p, storage.entries(p, 1, 100, 1 << 30)) for p in range(4)])
    storage.close()


def test_a_crash_at_any_step_leaves_the_family_or_its_copy(path: Path) -> None:
    """After each step, including the final switch, the test checks what a crash would leave."""
    storage = open_rocks(path)
    logs, random, places = dropped(storage), Random(1), count()
    more = True
    while more:
        more = storage.repair_step(150_000)
        change(logs, storage, random)
        storage.sync()
        left = path.with_name(f"left{next(places)}")
        copy_while_open(storage, path, left)
        looked = RocksStorage(claim_existing(left), read_only=True)
        check_equal(looked, logs)
        looked.close()
        again = open_rocks(left)
        check_equal(again, logs)
        assert again.is_suspect is more
        while again.repair_step(1 << 20):
            pass
        assert_repaired(again, logs)
        again.close()
        shutil.rmtree(left)
    storage.close()


def test_a_crash_between_the_switch_and_the_drop_of_the_old_family(path: Path) -> None:
    storage = open_rocks(path)
    logs, drop = dropped(storage), storage._database.db.drop_column_family

    class Cut(Exception):
        pass

    class Halted:
        """A database that loses power before it drops a column family."""

        def __init__(self, db: object) -> None:
            self._db = db

        def __getattr__(self, name: str) -> object:
            return getattr(self._db, name)

        def drop_column_family(self, name: str) -> None:
            copy_while_open(storage, path, path.with_name("left"))
            drop(name)

    storage._database.db = Halted(storage._database.db)  # type: ignore[assignment]
    while storage.repair_step(1 << 20):
        pass
    storage.close()
    again = open_rocks(path.with_name("left"))
    check_equal(again, logs)
    again.close()


def test_a_partition_next_to_corruption_is_not_blamed(tmp_path: Path) -> None:
    """Its log may end exactly where the corrupt block begins, so reading one step too far would hit the
    block."""
    for number in range(8):
        path, random = tmp_path / str(number), Random(number)
        storage, logs = open_rocks(path), [LogModel(p) for p in range(3)]
        for log in logs:  # two entries fill a block, so some logs end on its boundary
            entries = [log.events(("s", 1), data=random.randbytes(2100)) for _ in range(4 + number % 2)]
            storage.write([log.write(*entries)])
        storage._database.events.flush(wait=True)
        table = biggest_table(path)
        storage.close()
        flip(table, table.stat().st_size * (2 + number) // 16)
        storage = open_rocks(path)
        named: set[int] = set()
        while len(named) < 3 and (fault := repair_until_corrupt(storage)) is not None:
            assert fault not in named, "it was dropped, and is blamed again"
            named.add(fault)
            storage.drop(fault)
            logs[fault] = LogModel(fault)
            storage.write([logs[fault].write(logs[fault].noop())])  # recreated immediately
        assert_repaired(storage, logs)
        assert len(named) <= 2, "a block has entries of two logs at most here"
        storage.close()


def repair_until_corrupt(storage: RocksStorage) -> int | None:
    """The partition that must be dropped first, or None if the repair is complete."""
    for partition in range(3):
        try:
            storage.check(partition, 1, 1 << 30)
        except Corrupt:
            return partition
    while storage.repair_step(1 << 20):
        pass
    return None


@pytest.mark.parametrize("family", ["ids", "tags"], ids=["ids", "labels"])
def test_an_index_can_be_corrupt_too(tmp_path: Path, family: str) -> None:
    storage = open_rocks(tmp_path)
    logs = [LogModel(p) for p in range(2)]
    for log in logs:
        storage.write([log.write(*[log.events((f"s{i}", 1), labels=LABELS[:1]) for i in range(900)])])
    storage._database.families[family].flush(wait=True)
    table = next(name for name in sizes(tmp_path, storage, family) if name)
    storage.close()
    flip(tmp_path / "db" / table, (tmp_path / "db" / table).stat().st_size // 3)
    storage = open_rocks(tmp_path)
    assert damaged_partitions(storage)
    assert storage._damage is not None
    assert storage._damage.families == [family]
    while storage.repair_step(1 << 20):
        pass
    assert_repaired(storage, logs)
    storage.close()


def sizes(path: Path, storage: RocksStorage, family: str = "ids") -> Iterator[str]:
    """The table files of a column family."""
    listed = storage._database.families[family].property_value("rocksdb.sstables") or ""
    for file in (path / "db").glob("*.sst"):
        if f" {int(file.stem)}:" in listed:
            yield file.name


@pytest.mark.parametrize("done", [False, True])
def test_a_checkpoint_taken_during_a_repair_is_intact(path: Path, done: bool) -> None:
    storage, target = open_rocks(path), path.with_name("copy")
    logs = dropped(storage)
    while storage.repair_step(50_000) and done:
        pass
    storage.checkpoint(target)
    while storage.repair_step(1 << 20):
        pass
    assert_repaired(storage, logs)
    storage.close()
    copy = RocksStorage(claim_existing(target), read_only=True)
    check_equal(copy, logs)
    copy.close()


def test_without_free_space_nothing_is_copied(path: Path) -> None:
    storage = open_rocks(path)
    dropped(storage)
    room = storage._pressure
    storage._pressure = Pressure(storage._database, 1 << 30, measure=lambda _: FreeSpace(1 << 20, 10**6))
    with pytest.raises(DiskFull, match="waits to be replaced"):
        storage.repair_step(1000)
    storage._pressure = room
    assert storage.repair_step(1000)
    storage.close()


@pytest.mark.parametrize(
    "read",
    [
        lambda storage, partition: storage.entries(partition, 1, 100, 1 << 30),
        lambda storage, partition: storage.records(partition, 1, 100, 1 << 30),
        lambda storage, partition: storage.check(partition, 1, 1 << 30),
        lambda storage, partition: storage.repair_step(1 << 30),
    ],
    ids=["entries", "records", "check", "repair_step"],
)
def test_an_error_that_is_kept_does_not_keep_the_corrupt_file(path, read, monkeypatch):
    """The file may hold erased data. A node seldom collects an error that is in a reference cycle."""
    monkeypatch.setattr(purge, "DELETION_WAIT_S", 10.0)
    corrupt, errors = biggest_table(path), []
    with closing(open_rocks(path)) as storage:
        damaged = damaged_partitions(storage)
        for partition in range(4):
            try:
                read(storage, partition)
            except Corrupt as error:
                errors.append(error)
        assert errors
        storage.drop(*damaged)
        while storage.repair_step(1 << 20):
            pass
        storage.purge()
        assert not corrupt.exists()


@pytest.mark.parametrize("crashes", [False, True])
def test_a_repair_ends_although_the_store_restarts_after_each_step(path: Path, crashes: bool) -> None:
    storage, random = open_rocks(path), Random(1)
    logs = dropped(storage)
    for number in range(20):
        if not storage.repair_step(150_000):
            break
        if crashes and number == 0:  # later, the damaged family always has a compaction pending
            storage.sync()
            copy_while_open(storage, path, path := path.with_name(f"left{number}"))
        storage.close()
        storage = open_rocks(path)
        for _ in range(4):  # before the repair continues
            change(logs, storage, random)
    assert number > 1
    assert_repaired(storage, logs)
    storage.close()


def test_a_copy_that_an_earlier_release_began_is_not_continued(path: Path) -> None:
    with closing(open_rocks(path)) as storage:
        logs = dropped(storage)
        assert storage.repair_step(150_000)
        storage._database.discard_copy()  # as 0.9 does when it opens the store
        change(logs, storage, Random(1))
        storage._database.begin_copy(keys.EVENTS)
    with closing(open_rocks(path)) as storage:
        while storage.repair_step(1 << 20):
            pass
        assert_repaired(storage, logs)


def test_a_corrupt_copy_is_not_continued(path: Path) -> None:
    with closing(open_rocks(path)) as storage:
        logs = dropped(storage)
        assert storage.repair_step(150_000)
        storage._database.copy.flush(wait=True)
        table = path / "db" / max(table_names(storage._database.copy))
        flip(table, 100)
        storage.note_damage(Corrupt(f"block checksum mismatch in {table}"))
    with closing(open_rocks(path)) as storage:
        while storage.repair_step(1 << 20):
            pass
        assert_repaired(storage, logs)


@pytest.mark.parametrize("voters", [("a",), ("a", "b", "c")])
def test_a_start_verifies_no_large_partition_with_a_bad_block(tmp_path: Path, monkeypatch, voters) -> None:
    """Once the block is readable, a sole replica returns at once, and any other after the repair."""
    monkeypatch.setattr(local_replicas, "VERIFIED_AT_START_MAX", 10)
    with closing(open_rocks(tmp_path)) as storage:
        log = LogModel(0)
        entries = [log.configuration(*voters)]
        entries += [log.events(("s", 1), data=Random(i).randbytes(2000)) for i in range(40)]
        storage.write([log.write(*entries)])
    table = biggest_table(tmp_path)
    intact = table.read_bytes()
    flip(table, len(intact) // 2)
    with closing(open_rocks(tmp_path)) as storage, monkeypatch.context() as patches:
        patches.setattr(RocksStorage, "verify", lambda *_: pytest.fail("the log was verified"))
        with pytest.raises(Corrupt) as fault:
            storage.check(0, 1, 1 << 30)
        damage = local_replicas.DamagedPartitions(storage, [0])
        damage.add(0, fault.value.message)
        with pytest.raises(Corrupt):
            storage.repair_step(1 << 20)
        assert damage.verify_again() == []
        table.write_bytes(intact)  # the cause was a cable
        if len(voters) == 1:
            patches.undo()
        else:
            while storage.repair_step(1 << 20):
                pass
        assert damage.verify_again() == [0]
