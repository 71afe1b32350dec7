"""The repositories against their contract, their addresses, and their behaviour when the disk fails."""

import asyncio
import inspect
import os
import subprocess
import sys
import textwrap
import threading
from collections.abc import Sequence
from itertools import count
from pathlib import Path

import pytest

from allsource import (
    InMemoryEventStreamRepository,
    RocksDBEventStreamRepository,
    open_repository,
)
from allsource.repository import addresses
from allsource.storage.embedded.group_sync import GroupSync
from allsource.storage.interface import Refusal
from allsource.storage.memory import MemoryStorage
from allsource.storage.model.entry import Entry
from allsource.storage.model.errors import (
    CheckpointsUnsupported,
    DirectoryInUse,
    DiskFull,
    ForeignDirectory,
    InvalidRequest,
    OutcomeUnknown,
    Overloaded,
    StorageFault,
    Unavailable,
)
from allsource.storage.model.events import NewEvent
from allsource.storage.model.partition import partition_of
from allsource.storage.model.times import as_datetime
from allsource.storage.open import open_storage
from allsource.storage.rocksdb import checkpoint as rocksdb_checkpoint
from allsource.storage.rocksdb.storage import RocksStorage
from tests.examples import literal, replaced
from tests.storage.clock_contract import EmbeddedClockContract
from tests.storage.repository_contract import RepositoryBackend, RepositoryContract, new
from tests.support.backends import MemoryRepositoryBackend, RocksRepositoryBackend, log_repository
from tests.waiting import DEADLINE_S, block_calls


class TestMemoryRepository(RepositoryContract, EmbeddedClockContract):
    @pytest.fixture
    def backend(self) -> RepositoryBackend:
        return MemoryRepositoryBackend()


@pytest.mark.long
class TestRocksRepository(RepositoryContract, EmbeddedClockContract):
    @pytest.fixture
    def backend(self, tmp_path: Path) -> RepositoryBackend:
        return RocksRepositoryBackend(tmp_path)


# -- addresses


async def test_an_address_opens_its_repository(tmp_path: Path) -> None:
    assert isinstance(open_repository("memory://"), InMemoryEventStreamRepository)
    address = f"rocksdb://{tmp_path}/with%20space?durability=os"
    for version in (0, 1):
        async with open_repository(address) as events:
            assert isinstance(events, RocksDBEventStreamRepository)
            await events.append_to_stream("order-1", new(), version)
    assert (tmp_path / "with space" / "FORMAT").exists()


@pytest.mark.parametrize(
    "address",
    ["", "nowhere", "floppy:///a", "rocksdb://relative/path", "rocksdb://", "rocksdb:///a?durability=maybe",
     "rocksdb:///a?unheard=of", "memory:///somewhere", "memory://host", "memory://#a",
     "rocksdb:///data/shop#1", "rocksdb:///data/shop?1", "rocksdb:///a?durability="],
)  # fmt: skip
def test_invalid_addresses_are_rejected_with_the_correct_form(address: str) -> None:
    with pytest.raises(InvalidRequest, match=r"must begin with|use (memory|rocksdb)"):
        open_repository(address)


async def test_one_process_at_a_time(tmp_path: Path) -> None:
    async with RocksDBEventStreamRepository(tmp_path):
        with pytest.raises(DirectoryInUse):
            await RocksDBEventStreamRepository(tmp_path).__aenter__()


_FORKS = """
import os, signal, sys
from allsource.repository import BlockingRepository

with BlockingRepository(sys.argv[1]):
    pass
if child := os.fork():
    os.waitpid(child, 0)
else:
    signal.alarm(30)  # rather than wait for ever
    try:
        with BlockingRepository(sys.argv[1]):
            pass
    except Exception as error:
        print(type(error).__name__, error, flush=True)
    os._exit(0)
"""


@pytest.mark.process
@pytest.mark.skipif(not hasattr(os, "fork"), reason="no processes are forked here")
def test_opening_fails_where_rocksdb_cannot_run(tmp_path: Path) -> None:
    """In a forked child of a process that used RocksDB, it would wait for threads that do not exist."""
    command = (sys.executable, "-W", "ignore", "-c", _FORKS, f"rocksdb://{tmp_path}/store")
    said = subprocess.run(command, capture_output=True, text=True, check=True, timeout=DEADLINE_S).stdout
    assert said.startswith("StorageFault this process was forked")


async def test_entering_an_open_repository_fails_and_leaves_it_usable() -> None:
    events = open_repository("memory://")
    entered = await asyncio.gather(events.__aenter__(), events.__aenter__(), return_exceptions=True)
    assert [type(one) for one in entered] == [type(events), StorageFault]
    await events.append_to_stream("s", new())
    with pytest.raises(StorageFault, match="already open"):
        await events.__aenter__()
    assert await events.count_streams() == 1
    await events.__aexit__(None, None, None)
    async with events:
        assert await events.count_streams() == 0


@pytest.mark.process
@pytest.mark.skipif(not hasattr(os, "fork"), reason="no processes are forked here")
def test_a_child_does_not_keep_its_parents_store_locked(tmp_path: Path) -> None:
    program = """
import os, sys
from allsource.repository import BlockingRepository

begun, begins = os.pipe()
ended, ends = os.pipe()
with BlockingRepository(sys.argv[1]):
    if not os.fork():
        os.close(ends)
        os.write(begins, b"!")
        os.read(ended, 1)  # returns when the parent has ended
        os._exit(0)
    os.read(begun, 1)
with BlockingRepository(sys.argv[1]):
    print("opened again")
"""
    command = (sys.executable, "-W", "ignore", "-c", program, f"rocksdb://{tmp_path}/store")
    said = subprocess.run(command, capture_output=True, text=True, check=True, timeout=DEADLINE_S).stdout
    assert said == "opened again\n"


async def test_a_nodes_directory_is_not_a_repository(tmp_path: Path) -> None:
    open_storage(backend="rocksdb", data_dir=tmp_path, cluster_id="c", node_id="n1").close()
    with pytest.raises(ForeignDirectory):
        await RocksDBEventStreamRepository(tmp_path).__aenter__()


async def test_the_documented_example_runs(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (example,) = literal(inspect.getdoc(addresses) or "")
    example = replaced(example, {"/var/lib/shop": str(tmp_path)})
    scope = {"open_repository": open_repository, "NewEvent": NewEvent}
    exec("async def example():\n" + textwrap.indent(example, "    "), scope)
    await scope["example"]()  # type: ignore[operator]
    assert capsys.readouterr().out == "1 {'total': 5}\n"


# -- a disk that fails


class FailingStorage(MemoryStorage):
    """A storage whose sync failures and disk pressure the test controls."""

    failing = False
    trouble: Refusal | None = None
    syncs = 0
    sync_is_short = False

    def sync(self) -> None:
        self.syncs += 1
        if self.failing:
            raise StorageFault("Input/output error")
        super().sync()

    def pressure(self) -> Refusal | None:
        return self.trouble


async def test_after_a_failed_sync_the_outcome_is_unknown_and_every_call_fails() -> None:
    storage = FailingStorage()
    async with log_repository(lambda: storage) as events:
        await events.append_to_stream("order-1", new())
        storage.failing = True
        outcomes = await asyncio.gather(
            *(events.append_to_stream("order-1", new()) for _ in range(3)),
            events.read_stream("order-1"),
            return_exceptions=True,
        )
        assert all(isinstance(outcome, OutcomeUnknown) for outcome in outcomes[:3])
        storage.failing = False
        before = storage.syncs
        with pytest.raises(StorageFault, match="reopen"):
            await events.append_to_stream("order-1", new())
        with pytest.raises(StorageFault, match="reopen"):
            await events.read_stream("order-1")
        assert storage.syncs == before, "a failed sync must never be tried again"


async def test_a_failed_sync_without_a_sync_thread_behaves_the_same() -> None:
    storage = FailingStorage()
    storage.sync_is_short = True
    async with log_repository(lambda: storage) as events:
        await events.append_to_stream("order-1", new())
        storage.failing = True
        with pytest.raises(OutcomeUnknown):
            await events.append_to_stream("order-1", new())
        storage.failing = False
        with pytest.raises(StorageFault, match="reopen"):
            await events.append_to_stream("order-1", new())


async def test_a_continuous_writer_does_not_starve_other_tasks() -> None:
    async with open_repository("memory://") as events:
        done = False

        async def append() -> None:
            while not done:
                await events.append_to_stream("order-1", new())

        appending = asyncio.create_task(append())
        await asyncio.sleep(0.001)
        done = True
        await appending


async def test_backpressure_rejects_appends_and_allows_reads() -> None:
    storage = FailingStorage()
    async with log_repository(lambda: storage) as events:
        await events.append_to_stream("order-1", new())
        for error in (DiskFull, Overloaded):
            storage.trouble = Refusal(error, "1 MiB free")
            with pytest.raises(error, match="1 MiB free; nothing was written"):
                await events.append_to_stream("order-1", new())
        assert len(await events.read_stream("order-1")) == 1
        storage.trouble = None
        await events.append_to_stream("order-1", new(), 1)


async def test_a_read_waits_for_the_sync_of_what_it_saw() -> None:
    storage = FailingStorage()
    async with log_repository(lambda: storage) as events:
        await events.append_to_stream("order-1", new())
        syncs = storage.syncs
        appending = asyncio.create_task(events.append_to_stream("order-1", new()))
        await asyncio.sleep(0)
        assert len(await events.read_stream("order-1")) == 2
        assert storage.syncs > syncs
        await appending


# -- group commit


class SlowDisk:
    """Counts its syncs and what each one covered. The test decides when a sync completes."""

    def __init__(self) -> None:
        self.written = 0
        self.covered: list[int] = []
        self.sync_is_short = False

    def sync(self) -> None:
        self.covered.append(self.written)


async def test_many_writers_share_few_syncs_and_each_is_covered() -> None:
    disk = SlowDisk()
    group = GroupSync(disk)

    async def write() -> None:
        for _ in range(5):
            disk.written += 1
            mine = disk.written
            group.request(asyncio.Event())
            await group.durable()
            assert disk.covered[-1] >= mine

    await asyncio.gather(*(write() for _ in range(100)))
    assert len(disk.covered) <= 12, "a hundred writers must share their syncs"
    await group.close()


async def test_closing_waits_for_a_checkpoint_without_blocking_the_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun, go_on = block_calls(monkeypatch, rocksdb_checkpoint, "flush_the_bulk")
    async with RocksDBEventStreamRepository(tmp_path / "store") as events:
        await events.append_to_stream("a", new())
        making = asyncio.create_task(events.checkpoint(tmp_path / "copy"))
        assert await asyncio.to_thread(begun.wait, DEADLINE_S)
        making.cancel()  # cancels only the waiter
        with pytest.raises(asyncio.CancelledError):
            await making
        # Called from the loop, which closing must not block.
        asyncio.get_running_loop().call_later(0.01, go_on.set)
    async with RocksDBEventStreamRepository(tmp_path / "copy") as copy:
        assert len(await copy.read_stream("a")) == 1


def test_a_cancelled_open_leaves_the_store_available() -> None:
    begun, go_on, closed = threading.Event(), threading.Event(), threading.Event()

    class Watched(MemoryStorage):
        def close(self) -> None:
            super().close()
            closed.set()

    def slowly() -> MemoryStorage:
        begun.set()
        assert go_on.wait(DEADLINE_S)
        return Watched(cluster_id="c", node_id="n")

    async def give_up() -> None:
        opening = asyncio.create_task(log_repository(slowly).__aenter__())
        assert await asyncio.to_thread(begun.wait, DEADLINE_S)
        opening.cancel()
        with pytest.raises(asyncio.CancelledError):
            await opening

    loop = asyncio.new_event_loop()
    loop.run_until_complete(give_up())
    loop.close()  # as after Ctrl-C
    go_on.set()
    assert closed.wait(DEADLINE_S)


async def test_a_timeout_ends_the_wait_for_a_slow_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, go_on = block_calls(monkeypatch, RocksStorage, "sync")
    async with RocksDBEventStreamRepository(tmp_path) as events:
        sent = new()
        try:
            with pytest.raises(OutcomeUnknown):
                await events.append("a", sent, timeout_s=0.01)
            with pytest.raises(Unavailable):
                await events.read_stream("a", timeout_s=0.01)
        finally:
            go_on.set()
        assert (await events.append("a", sent)).duplicate


async def test_a_store_whose_exit_is_cancelled_is_still_closed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    begun, go_on = block_calls(monkeypatch, RocksStorage, "sync")
    events = await RocksDBEventStreamRepository(tmp_path).__aenter__()
    appending = asyncio.create_task(events.append_to_stream("a", new()))
    assert await asyncio.to_thread(begun.wait, DEADLINE_S)
    leaving = asyncio.create_task(events.__aexit__(None, None, None))
    await asyncio.sleep(0)
    leaving.cancel()
    go_on.set()
    with pytest.raises(asyncio.CancelledError):
        await leaving
    await appending
    async with RocksDBEventStreamRepository(tmp_path) as again:
        assert len(await again.read_stream("a")) == 1


class Counting(MemoryStorage):
    """Counts the entries that are read."""

    count = 0

    def entries(self, partition: int, first: int, last: int, bytes_max: int) -> list[Entry]:
        found = super().entries(partition, first, last, bytes_max)
        self.count += len(found)
        return found

    def entries_at(self, partition: int, indexes: Sequence[int], bytes_max: int = 0) -> list[Entry]:
        self.count += len(indexes)
        return super().entries_at(partition, indexes)


@pytest.mark.parametrize("backward", [False, True])
async def test_a_short_read_of_a_long_stream_reads_little(backward: bool) -> None:
    storage = Counting(cluster_id="c", node_id="n")
    async with log_repository(lambda: storage) as events:
        for _ in range(100):
            await events.append_to_stream("a", new())
        for read in (
            events.read_stream("a", limit=3, backward=backward),
            events.read_partition(partition_of("a"), limit=3, backward=backward),
        ):
            storage.count = 0
            assert len(await read) == 3
            assert storage.count == 3


async def test_a_short_read_of_large_entries_reads_few() -> None:
    """Guards against fetching one entry per requested event, or hundreds with a filter."""
    storage, clock = Counting(cluster_id="c", node_id="n"), count(1)
    async with log_repository(lambda: storage, clock_us=lambda: next(clock)) as events:
        for _ in range(20):
            await events.append_to_stream("a{t}", new(9))
        partition, early = partition_of("a{t}"), as_datetime(5)
        for read, most in (
            (events.read_stream("a{t}", limit=9), 1),
            (events.read_stream("a{t}", limit=10, backward=True, as_of=early), 3),
            (events.read_tag("t", limit=1, backward=True), 1),
            (events.read_tag("t", limit=10, types=["Tested"]), 3),
            (events.read_partition(partition, limit=10, backward=True), 3),
            (events.read_partition(partition, limit=1, types=["Tested"], backward=True), 1),
        ):
            storage.count = 0
            assert await read
            assert storage.count <= most


async def test_a_backend_without_checkpoints_raises(tmp_path: Path) -> None:
    async with open_repository("memory://") as events:
        with pytest.raises(CheckpointsUnsupported, match="does not support checkpoints"):
            await events.checkpoint(tmp_path / "copy")
