"""Deletion and scavenging in memory and in RocksDB."""

import asyncio
from base64 import b85encode
from contextlib import AsyncExitStack, suppress
from itertools import count
from pathlib import Path
from random import Random

import pytest

from allsource import InMemoryEventStreamRepository, open_repository
from allsource.repository import BlockingRepository
from allsource.storage.embedded import scavenging
from allsource.storage.model.appends.append import AppendRequest, append_part
from allsource.storage.model.chunks import ZSTD
from allsource.storage.model.cleanup import scavenge
from allsource.storage.model.deletion.retention import RetentionPolicy
from allsource.storage.model.errors import InvalidRequest, NotFound
from allsource.storage.model.events import BINARY, NewEvent
from allsource.storage.model.index_rows import label_digest
from allsource.storage.model.partition import partition_of
from allsource.storage.model.stream_names import groups
from allsource.storage.rocksdb.storage import RocksStorage
from allsource.storage.upkeep import scheduler
from tests.storage.deletion_contract import DeletionContract
from tests.storage.following_contract import numbers, payloads
from tests.storage.repository_backend import RepositoryBackend
from tests.support.backends import MemoryRepositoryBackend, RocksRepositoryBackend
from tests.waiting import block_calls, until


class TestMemoryDeletion(DeletionContract):
    @pytest.fixture
    def backend(self) -> RepositoryBackend:
        return MemoryRepositoryBackend()


@pytest.mark.long
class TestRocksDeletion(DeletionContract):
    @pytest.fixture
    def backend(self, tmp_path: Path) -> RepositoryBackend:
        return RocksRepositoryBackend(tmp_path)


def files_with(directory: Path, marker: bytes) -> list[str]:
    return [path.name for path in directory.rglob("*") if path.is_file() and marker in path.read_bytes()]


@pytest.mark.long
@pytest.mark.parametrize("reopens", [False, True], ids=["in the write-ahead log", "in tables"])
@pytest.mark.parametrize("operation", ["erase", "delete"])
async def test_no_file_holds_removed_data_after_scavenging(tmp_path, operation, reopens):
    random = Random(1)
    # Random bytes survive compression as literals, so a search finds them in compressed events too.
    small, large, compressed, metadata, kept = markers = [random.randbytes(24) for _ in range(5)]
    filling = random.randbytes(600)
    events = open_repository(f"rocksdb://{tmp_path}")
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(events)
        for data in (small, random.randbytes(300_000) + large, filling + compressed + filling * 50):
            await events.append_many(
                [
                    ("customer{1}", NewEvent("Noted", data, metadata, BINARY), "any"),
                    ("order{1}", NewEvent("Noted", kept, encoding=BINARY), "any"),
                ]
            )
        entry = events._engine._storage.entries_at(partition_of("order{1}"), [4])[0]
        assert entry.parts[0].chunks[0].codec == ZSTD
        if reopens:
            await stack.aclose()
            await stack.enter_async_context(events)
            assert any(name.endswith(".blob") for name in files_with(tmp_path, large))
        assert all(files_with(tmp_path, marker) for marker in markers)
        await getattr(events, operation)("customer{1}")
        assert (await events.scavenge()).removed_bytes > 300_000
        assert [files_with(tmp_path, marker) for marker in markers[:-1]] == [[]] * 4
        assert files_with(tmp_path, kept)
        assert [event.data for event in await events.read_stream("order{1}")] == [kept] * 3


@pytest.mark.long
@pytest.mark.parametrize("reopens", [False, True], ids=["in the write-ahead log", "in tables"])
@pytest.mark.parametrize("operation", ["erase", "delete"])
async def test_no_file_holds_a_removed_label_after_scavenging(tmp_path, operation, reopens):
    """Its digest, which is a key, leaves the tables too. The MANIFEST can name it as a table's bound."""
    gone, kept = (b85encode(Random(seed).randbytes(24)).decode() for seed in (1, 2))
    digests = [label_digest(gone, tag) for tag in ("", "1")]
    events = open_repository(f"rocksdb://{tmp_path}")
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(events)
        await events.append("customer{1}", numbers(1, 2), labels=[gone, kept])
        await events.append("order{1}", numbers(1, 1), labels=[kept])
        if reopens:
            await stack.aclose()
            await stack.enter_async_context(events)
        assert all(files_with(tmp_path, marker) for marker in (gone.encode(), digests[0][4:]))
        await getattr(events, operation)("customer{1}")
        await events.scavenge()
        assert files_with(tmp_path, gone.encode()) == []
        holders = {name for digest in digests for name in files_with(tmp_path, digest[4:])}
        assert [name for name in holders if not name.startswith("MANIFEST")] == []
        assert files_with(tmp_path, kept.encode())


@pytest.mark.long
async def test_an_open_store_expires_and_scavenges_by_itself(tmp_path, monkeypatch):
    tasks = asyncio.all_tasks()
    async with open_repository(f"rocksdb://{tmp_path}") as events:
        await events.append("log-1", numbers(1, 30))
        await events.append("log-1", numbers(31, 31))
        await events.scavenge()
        assert asyncio.all_tasks() == tasks, "nothing runs without policies or deletions"
        await events.set_retention([{"prefix": "log-", "max_count": 1}])
    monkeypatch.setattr(scheduler, "INTERVAL_S", 0.001)
    async with open_repository(f"rocksdb://{tmp_path}") as events:
        partition = partition_of("log-1")
        await until(lambda: not events._engine._storage.entries_at(partition, [2])[0].parts[0].chunks)
        assert payloads(await events.read_stream("log-1")) == [31]
    await until(lambda: asyncio.all_tasks() == tasks)


@pytest.mark.parametrize("is_requested", [True, False], ids=["on request", "in the background"])
async def test_no_file_holds_a_groups_error_about_an_erased_event(tmp_path, monkeypatch, is_requested):
    monkeypatch.setattr(scavenging, "PURGE_INTERVAL_S", 0)
    partition, quoted = partition_of("m"), "Zq7xKw9Rv2"
    about = {"stream": "m", "partition": partition, "position": 1, "version": 1, "error": quoted}
    streams = {
        groups.PARKED: groups.parked_stream("g", partition, 32),
        groups.FAILED: groups.failures_stream("g"),
    }
    async with open_repository(f"rocksdb://{tmp_path}?durability=os") as events:
        await events.append("m", numbers(1, 1))
        for kind, stream in streams.items():
            await events._engine.submit(
                AppendRequest((append_part(stream, NewEvent.json(kind, about), "any"),))
            )
        assert files_with(tmp_path, quoted.encode())
        await events.erase("m")
        await (events.scavenge() if is_requested else events._engine._scavenger.run_if_due())
        assert files_with(tmp_path, quoted.encode()) == []


async def test_a_checkpoint_keeps_its_events_until_its_policies_are_resumed(tmp_path):
    policies = [RetentionPolicy("log-", max_count=1)]
    async with open_repository(f"rocksdb://{tmp_path}/store") as events:
        await events.append("log-1", numbers(1, 30))
        await events.set_retention(policies)
        await events.checkpoint(tmp_path / "copy")
    async with open_repository(f"rocksdb://{tmp_path}/copy?restore=true") as events:
        for changed in (policies, [RetentionPolicy("other-", max_count=1), *policies]):
            await events.set_retention(changed)
            assert (await events.scavenge()).expired_events == 0
        await events.resume_retention()
        assert (await events._engine._scavenger._run(is_thorough=False)).expired_events == 29


async def test_the_background_purges_the_files_after_an_erasure(tmp_path, monkeypatch):
    monkeypatch.setattr(scheduler, "INTERVAL_S", 0.001)
    monkeypatch.setattr(scavenging, "PURGE_INTERVAL_S", 0)
    marker = Random(1).randbytes(24)
    async with open_repository(f"rocksdb://{tmp_path}") as events:
        await events.append("customer", NewEvent("Noted", marker, encoding=BINARY))
        await events.erase("customer")

        def is_gone() -> bool:
            with suppress(FileNotFoundError):  # a compaction has removed a file
                return not files_with(tmp_path, marker)
            return False

        await until(is_gone)


@pytest.mark.parametrize(("window_s", "duplicate"), [(3600, True), (0, False)])
async def test_the_window_decides_how_long_a_retry_is_recognized(tmp_path, window_s, duplicate):
    async with open_repository(f"rocksdb://{tmp_path}?deduplication_window_s={window_s}") as events:
        batches = [numbers(1, 1) for _ in range(3)]
        for batch in batches:
            await events.append("s", batch)
        await events.delete("s")
        await events.scavenge()
        assert (await events.append("s", batches[1])).duplicate == duplicate


@pytest.mark.parametrize("window_s", [-1, "1", True, float("nan"), float("inf"), None])
def test_an_invalid_window_is_rejected(tmp_path, window_s):
    with pytest.raises(InvalidRequest, match="deduplication_window_s"):
        InMemoryEventStreamRepository(deduplication_window_s=window_s)
    with pytest.raises(InvalidRequest, match="deduplication_window_s"):
        open_repository(f"rocksdb://{tmp_path}?deduplication_window_s={window_s}s")


async def test_no_read_shows_a_deletion_before_it_is_durable(tmp_path, monkeypatch):
    _, may_sync = block_calls(monkeypatch, RocksStorage, "sync")
    may_sync.set()
    async with open_repository(f"rocksdb://{tmp_path}") as events:
        await events.append("a{t}", numbers(1, 2))
        may_sync.clear()
        calls = [
            events.delete("a{t}"),
            events.read_stream("a{t}"),
            events.stream_info("a{t}"),
            events.read_tag("t"),
            events.read_partition(partition_of("a{t}"), limit=1),
            events.list_streams(),
            events.scavenge(),
        ]
        tasks = [asyncio.create_task(call) for call in calls]
        for _ in range(200):
            await asyncio.sleep(0)
        assert not any(task.done() for task in tasks)
        assert events._engine._storage.entries_at(partition_of("a{t}"), [2])[0].parts[0].chunks
        may_sync.set()
        found = await asyncio.gather(*tasks, return_exceptions=True)
        assert [type(one) for one in found[1:3]] == [NotFound, NotFound]
        assert found[3:6] == [[], [], []]


@pytest.mark.long
async def test_reads_stay_correct_while_the_log_is_rewritten(monkeypatch):
    monkeypatch.setattr(scavenge, "STEP_BYTES", 1024)
    monkeypatch.setattr(scheduler, "_WORK_S", 0)
    async with InMemoryEventStreamRepository(deduplication_window_s=0) as events:
        for number in range(400):
            await events.append("b{t}" if number % 90 == 0 else "a{t}", numbers(1, 2))
        await events.delete("a{t}")
        live, partition = await events.read_stream("b{t}"), partition_of("b{t}")
        running = asyncio.create_task(events.scavenge())

        async def check(read, about, backward):
            while not running.done():
                assert await read(about, limit=10, backward=backward) == live[:: -1 if backward else 1]

        reads = [(events.read_tag, "t"), (events.read_partition, partition)]
        await asyncio.gather(
            running, *(check(*read, backward) for read in reads for backward in (False, True))
        )
        assert list(events._engine._storage.verify(partition)) == []


async def test_a_stream_is_saved_although_its_new_events_are_deleted_at_once(monkeypatch):
    async with open_repository("memory://") as events:
        stream, read = await events.get_or_create_stream("s"), events.read_stream

        async def truncate_first(name, **options):
            await events.truncate(name, 3)
            return await read(name, **options)

        monkeypatch.setattr(events, "read_stream", truncate_first)
        for event in numbers(1, 3):
            stream.append_event(event)
        await events.save_stream(stream)
        assert (stream.first_version, stream.watermark, len(stream), stream.is_gapless()) == (3, 3, 1, True)


def test_the_blocking_repository_deletes_and_scavenges():
    with BlockingRepository("memory://") as events:
        events.append("log-1", numbers(1, 5))
        events.set_retention([RetentionPolicy("log-", max_count=3)])
        assert events.retention() == [RetentionPolicy("log-", max_count=3)]
        assert events.scavenge().expired_events == 2
        events.truncate("log-1", 4, expected_version=5)
        events.erase("log-1", [4])
        assert payloads(events.read_stream("log-1")) == [None, 5]
        events.delete("log-1")
        assert (events.count_streams(), list(events.read_all())) == (0, [])


@pytest.mark.parametrize("limit", [{"max_count": 9}, {"max_bytes": "1GiB"}], ids=["count", "bytes"])
async def test_interrupted_retention_continues_after_the_store_is_reopened(tmp_path, monkeypatch, limit):
    address = f"rocksdb://{tmp_path}?durability=os"
    async with open_repository(address) as events:
        for stream in (*(f"order-{number}" for number in range(40)), "sensor-1"):
            await events.append(stream, numbers(1, 3))
        await events.set_retention([{"prefix": "order-", **limit}, {"prefix": "sensor-", "max_count": 1}])

    async def pause(_):
        if next(steps) == 32 + 20:  # the search for followers, and each policy, take a step a partition
            raise InterruptedError

    monkeypatch.setattr(scavenging, "SAVE_EVERY_S", 0)
    monkeypatch.setattr(scheduler.ScavengeScheduler, "_pause", pause)
    for _ in range(8):
        steps = count()
        async with open_repository(address) as events:
            with suppress(InterruptedError):
                await events._engine._scavenger.run_if_due()
            if payloads(await events.read_stream("sensor-1")) == [3]:
                return
    pytest.fail("no run has reached the last policy")
