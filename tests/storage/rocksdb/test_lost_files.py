"""If any file of a data directory is lost or truncated, the store does not open, loses a partition
detectably, or is unaffected."""

import os
import pickle
import shutil
import subprocess
import sys
from contextlib import closing, suppress
from functools import cache
from pathlib import Path
from random import Random

import pytest

from allsource import RocksDBEventStreamRepository
from allsource.storage.files.directory import claim_existing
from allsource.storage.model.errors import Corrupt, ForeignDirectory
from allsource.storage.model.log import HardState, PartitionWrite
from allsource.storage.rocksdb.storage import RocksStorage
from tests.releases.builds import FORMAT_2
from tests.releases.stores import unpack
from tests.storage.contract import PARTITIONS, check_equal
from tests.storage.logs import LogModel
from tests.support.rocksdb import copy_while_open, logged_bytes, open_rocks, record_ends

pytestmark = pytest.mark.process

ROUNDS = 4
STREAMS = [f"order-{number}" for number in range(3)]

# Flushing one column family starts a new log file, while the other families keep the older ones alive.
WRITER = """
import asyncio, os, pickle, sys
from pathlib import Path
from allsource.storage.model.entry import decode_entry
from allsource.storage.model.events import BINARY, NewEvent
from allsource.storage.model.log import HardState, PartitionWrite
from allsource import RocksDBEventStreamRepository
from allsource.storage.rocksdb.storage import claim_and_open

def node(rounds, partitions):
    claim_and_open(path, cluster_id="c", node_id="n1", partitions=partitions).close()
    storage = claim_and_open(path, cluster_id="c", node_id="n1", partitions=partitions)
    for number, records in enumerate(rounds):
        storage._database.events.flush(wait=True)
        storage.write([PartitionWrite(number, HardState(7, "n2", 0))])
        for entry in map(decode_entry, records):
            storage.write([PartitionWrite(entry.partition, entries=[entry])])
        storage.sync()
    if ending == "closed":
        storage.close()
    if ending == "flushed":
        storage._database.events.flush(wait=True)
    os._exit(0)

async def repository(streams, payloads):
    async with RocksDBEventStreamRepository(path) as events:
        for number, data in enumerate(payloads):
            if number:  # one more table would start a compaction, which the exit interrupts
                events._engine._storage._database.events.flush(wait=True)
            for stream in streams:
                await events.append_to_stream(stream, [NewEvent("T", data, encoding=BINARY)])
        os._exit(0)

path, ending = Path(sys.argv[1]), sys.argv[2]
given = pickle.load(sys.stdin.buffer)
asyncio.run(repository(*given)) if ending == "repository" else node(*given)
"""

KINDS = [
    *("FORMAT", "SYNCED", "LOCK"),
    *(f"db/{name}" for name in ("CURRENT", "MANIFEST-*", "OPTIONS-*", "IDENTITY", "LOCK", "LOG")),
    *(f"db/*.{suffix}" for suffix in ("log", "sst", "blob", "json")),
]
REQUIRED = {"FORMAT", "SYNCED", "db/CURRENT", "db/MANIFEST-*", "db/*.sst"}
HARMLESS = {"LOCK", "db/OPTIONS-*", "db/IDENTITY", "db/LOCK", "db/LOG", "db/*.json"}
PAYLOADS = [Random(number).randbytes(6000 if number % 2 else 300) for number in range(ROUNDS)]
"""Some go into blob files, and some into tables."""


@cache
def logs() -> list[LogModel]:
    made = [LogModel(partition) for partition in range(ROUNDS)]
    for data in PAYLOADS:
        for log in made:
            log.events(("s{t}", 1), data=data)
    for log in made:
        log.hard = HardState(7, "n2", 0)
    return made


@pytest.fixture(scope="module")
def written(tmp_path_factory):
    """The directory that a writer left, for each way in which it can exit."""

    @cache
    def write(ending: str) -> Path:
        path = tmp_path_factory.mktemp("written") / "data"
        if ending == FORMAT_2:  # that release ran `WRITER`, and was killed
            return unpack("cases", "0.2-killed", path.parent)
        rounds = [[log.entries[number].record for log in logs()] for number in range(ROUNDS)]
        given = (STREAMS, PAYLOADS) if ending == "repository" else (rounds, PARTITIONS)
        subprocess.run([sys.executable, "-c", WRITER, path, ending], input=pickle.dumps(given), check=True)
        return path

    return write


def damaged_copy(source: Path, target: Path, file: Path, size: int | None) -> Path:
    """Copy the directory and truncate one file to `size`. None removes the file."""
    shutil.rmtree(target, ignore_errors=True)
    shutil.copytree(source, target)
    file = target / file.relative_to(source)
    file.unlink() if size is None else os.truncate(file, size)
    return target


def node_outcome(path: Path) -> str:
    """Fails if a read returns anything but what was written."""
    try:
        storage = open_rocks(path)
    except Corrupt, ForeignDirectory:
        return "refused"
    outcome = "intact"
    for log in logs():
        try:
            assert storage.load(log.partition).hard == log.hard
            assert storage.entries(log.partition, 1, ROUNDS, 1 << 30) == log.entries
            assert storage.slices(log.partition, "s{t}", 1, forward=True, slices_max=9) == log.slices(
                "s{t}"
            )
            assert storage.head(log.partition, "s{t}") == log.head("s{t}")
            assert storage.tag_head(log.partition, "t") == log.tag_head("t")
            assert all(storage.place_of_append(log.partition, e.parts[0].first_id) for e in log.entries)
        except Corrupt:  # a node quarantines the partition
            outcome = "corrupt"
    with suppress(Corrupt):  # a background compaction may have read the file
        storage.close()
    return outcome


async def repository_outcome(path: Path) -> str:
    try:
        async with RocksDBEventStreamRepository(path) as events:
            for stream in STREAMS:
                assert [event.data for event in await events.read_stream(stream)] == PAYLOADS
    except Corrupt, ForeignDirectory:
        return "refused"
    return "intact"


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("ending", ["killed", "closed", FORMAT_2, "repository"])
async def test_no_lost_or_truncated_file_loses_data_silently(written, tmp_path, ending, kind) -> None:
    source = written(ending)
    files = sorted(source.glob(kind))
    assert files
    for file in files:
        used = logged_bytes(file) if file.suffix == ".log" else file.stat().st_size
        for size in {None, 0, used // 2}:
            print(file.name, size)
            path = damaged_copy(source, tmp_path / "data", file, size)
            outcome = await repository_outcome(path) if ending == "repository" else node_outcome(path)
            assert outcome == "intact" or kind not in HARMLESS
            assert outcome == "refused" or kind not in REQUIRED


@pytest.mark.parametrize("kind", ["db/*.log", "db/MANIFEST-*"])
@pytest.mark.parametrize("ending", ["flushed", "closed", FORMAT_2])
def test_a_file_that_ends_between_two_records(written, tmp_path, ending, kind) -> None:
    source = written(ending)
    for file in source.glob(kind):
        for size in record_ends(file)[:-1]:  # RocksDB would notice a partial record
            print(file.name, size)
            outcome = node_outcome(damaged_copy(source, tmp_path / "data", file, size))
            assert outcome == "refused" or kind != "db/*.log"


@pytest.mark.parametrize("size", [None, 5000])
def test_a_lost_blob_file_is_noticed_before_anybody_reads_it(written, tmp_path, size) -> None:
    source = written("closed")
    path = damaged_copy(source, tmp_path / "data", min(source.glob("db/*.blob")), size)
    with closing(open_rocks(path)) as storage:
        assert storage.is_suspect
        for partition in range(ROUNDS):  # each one has an entry in the file
            with pytest.raises(Corrupt) as found:
                [storage.repair_step(1 << 20) for _ in range(ROUNDS)]
            assert found.value.details["partition"] == partition
            storage.drop(partition)
        while storage.repair_step(1 << 20):
            pass
        assert not storage.is_suspect


def live_logs(path: Path) -> list[Path]:
    return [log for log in sorted(path.glob("db/*.log")) if log.stat().st_size]


@pytest.mark.parametrize("ending", ["killed", "flushed", FORMAT_2])
@pytest.mark.parametrize("number", range(ROUNDS))
def test_a_lost_log_file_prevents_opening_until_it_is_put_back(written, tmp_path, ending, number) -> None:
    source = written(ending)
    lost = live_logs(source)[number]
    path = damaged_copy(source, tmp_path / "data", lost, None)
    with pytest.raises(Corrupt):
        RocksStorage(claim_existing(path, read_only=True), read_only=True)
    assert [node_outcome(path), node_outcome(path)] == ["refused"] * 2
    shutil.copy(lost, path / "db")
    assert node_outcome(path) == "intact"


def test_all_log_files_are_lost(written, tmp_path) -> None:
    """The newest table is as new as SYNCED expects, but the indexes were never flushed."""
    path = Path(shutil.copytree(written("flushed"), tmp_path / "data"))
    for log in path.glob("db/*.log"):
        log.unlink()
    assert node_outcome(path) == "refused"


@pytest.mark.parametrize("read_only", [False, True])
def test_a_power_cut_may_keep_a_newer_log_file_and_lose_unsynced_writes_before_it(
    tmp_path, read_only
) -> None:
    live, path, log = tmp_path / "live", tmp_path / "data", LogModel(0)
    with closing(open_rocks(live)) as storage:
        storage.write([log.write(log.events(("a", 1)))])
        storage.sync()
        copy_while_open(storage, live, path)
        later = log.copy()
        storage.write([later.write(later.events(("a", 1)))])  # the disk never gets this one
        storage._database.events.flush(wait=True)  # nor the table
        storage.write([later.write(later.events(("a", 1)))])
        shutil.copy(live_logs(live)[-1], path / "db")
    assert len(live_logs(path)) == 2
    for _ in range(2):
        with closing(RocksStorage(claim_existing(path), read_only=read_only)) as storage:
            check_equal(storage, [log])


def killed_after_flushes(path: Path, *files: tuple[str, ...]) -> LogModel:
    """Leave a directory with a log file for each list of writes. Flushes have replaced all those files."""
    log = LogModel(0)
    with closing(open_rocks(path.with_name("live"))) as storage:
        storage.write([log.write(log.events(("s{t}", 1)))])
        unflushed = [
            family
            for family in storage._database.families.values()
            if family.property_int_value("rocksdb.num-entries-active-mem-table")
        ]
        for writes in ((), *files):
            for kind in writes:
                storage.write([PartitionWrite(0) if kind == "empty" else log.write(log.events(("a", 1)))])
            unflushed.pop().flush(wait=True)
        copy_while_open(storage, path.with_name("live"), path)
    return log


def test_a_log_file_with_only_an_empty_write_is_complete(tmp_path: Path) -> None:
    log = killed_after_flushes(tmp_path / "data", ("empty",))
    with closing(open_rocks(tmp_path / "data")) as storage:
        check_equal(storage, [log])


@pytest.mark.parametrize("following", [(), ("empty",), ("events",)])
def test_a_log_file_that_is_truncated_after_an_empty_write_is_refused(tmp_path: Path, following) -> None:
    killed_after_flushes(tmp_path / "data", ("empty", "events"), following)
    file = sorted((tmp_path / "data/db").glob("*.log"))[1]
    os.truncate(file, record_ends(file)[1])
    with pytest.raises(Corrupt, match="lost acknowledged writes"):
        open_rocks(tmp_path / "data")
