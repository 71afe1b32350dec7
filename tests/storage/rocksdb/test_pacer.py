"""An interrupted reader waits little in each attempt, and gets what it would get without a pacer."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext
from functools import partial
from types import SimpleNamespace

import pytest

from allsource.storage.model.appends.append import AppendRequest, append_part
from allsource.storage.model.deletion import deletions
from allsource.storage.model.errors import Corrupt, StorageFault
from allsource.storage.model.events import BINARY, NewEvent
from allsource.storage.model.log import PartitionWrite
from allsource.storage.pacing import Interrupted, background_scan
from allsource.storage.rocksdb import fetching, keys, pacer
from allsource.storage.rocksdb.storage import claim_and_open
from tests.storage.contract import PARTITIONS
from tests.storage.scavenge_contract import ALWAYS, NEVER, A, B, P, Writer
from tests.support.slow_disk import slow_disk

ENTRIES = 160
ALL_BYTES = 1 << 30
DEADLINE_S = 30


def opened(path):
    return claim_and_open(path, cluster_id="c", node_id="n1", partitions=PARTITIONS, durability="os")


async def paced(store, attempt):
    """Repeat `attempt` until it is not interrupted."""
    progress = None
    while True:
        store.pacer.begin(progress)
        try:
            return attempt()
        except Interrupted as interrupted:
            progress = interrupted.progress
        finally:
            store.pacer.end()
        ready = asyncio.Event()
        progress.when_ready(partial(asyncio.get_running_loop().call_soon_threadsafe, ready.set))
        await ready.wait()


def reopen(writer):
    writer.storage.close()
    writer.storage = opened(writer.storage.path)
    writer.storage.load(P)


@pytest.fixture
def writer(tmp_path):
    """A cold store with entries in tables and in blob files."""
    writer = Writer(opened(tmp_path / "n1"))
    for number in range(ENTRIES):
        event = NewEvent("Tested", writer.random.randbytes(5000 if number % 3 else 2000), encoding=BINARY)
        writer.write(AppendRequest((append_part(A if number % 8 < 3 else B, [event], "any"),)))
    reopen(writer)
    yield writer
    writer.storage.close()


def whole_log(store):
    return [entry.record for entry in store.entries(P, 1, ENTRIES, ALL_BYTES)]


def scattered(store):
    return store.entries_at(P, range(1, ENTRIES, 2))


def along_the_index(store):
    rows = store.slices(P, B, 1, forward=True, slices_max=ENTRIES)
    return [store.entries_at(P, [row.index]) for row in rows]


READS = {
    "whole log": whole_log,
    "bytes": lambda store: store.entries(P, 10, ENTRIES, 300_000),
    "scattered": scattered,
    "backward": lambda store: store.entries_at(P, range(ENTRIES, 0, -1), 400_000),
    "index": along_the_index,
    "positions": lambda store: [store.index_of_position(P, at) for at in range(1, ENTRIES, 4)],
}


def attempt(store, read, progress):
    store.pacer.begin(progress)
    try:
        return read(store)
    finally:
        store.pacer.end()


def fetching_for(store, read):
    """The progress of a read for which the threads have begun to fetch."""
    progress = None
    with slow_disk():
        for _ in range(2):
            with pytest.raises(Interrupted) as interrupted:
                attempt(store, read, progress)
            progress = interrupted.value.progress
            interrupted.value.__traceback__ = None  # it holds a cursor
    return progress


def await_ready(progress):
    progress.when_ready((ready := threading.Event()).set)
    assert ready.wait(DEADLINE_S)


def finished(store, read, progress):
    while True:
        await_ready(progress)
        try:
            return attempt(store, read, progress)
        except Interrupted:
            continue


@pytest.fixture
def stuck(writer, monkeypatch):
    """Stops the thread that has read entry 10, until `release` is set."""
    read, events = fetching._read, SimpleNamespace(reached=threading.Event(), release=threading.Event())

    def read_and_stop(database, wanted):
        records = read(database, wanted)
        if keys.entry_key(P, 10) in wanted:
            events.reached.set()
            events.release.wait(DEADLINE_S)
        return records

    monkeypatch.setattr(fetching, "_read", read_and_stop)
    yield events
    events.release.set()


@pytest.mark.parametrize("has_gaps", [False, True])
@pytest.mark.parametrize("name", READS)
async def test_a_cold_read_takes_short_steps_and_has_the_same_result(writer, name, has_gaps):
    if has_gaps:
        writer.remove(deletions.deletion(A))
        writer.scavenge(ALWAYS)
        reopen(writer)
    with slow_disk() as disk:
        result = await paced(writer.storage, lambda: READS[name](writer.storage))
    disk.assert_short_steps(14)
    assert result == READS[name](writer.storage)


@pytest.mark.parametrize("read", [whole_log, scattered, along_the_index])
async def test_threads_fetch_many_records_for_each_attempt(writer, read):
    attempts = []
    with slow_disk() as disk:
        await paced(writer.storage, lambda: (attempts.append(None), read(writer.storage)))
    assert len(attempts) <= 6
    assert disk.loop_reads < disk.reads / 4


@pytest.mark.parametrize(
    ("between", "is_interrupted"),
    [("c" * 50, False), ("p" * 50, False), ("cccwccc", False), ("ww", True), ("ccw" * 5, True)],
)
def test_only_repeated_waits_interrupt_a_first_attempt(writer, monkeypatch, between, is_interrupted):
    """Between two lookups, the reader computes, is preempted or waits, for 10 ms each."""
    past = []
    monkeypatch.setattr(pacer, "monotonic", lambda: 1 + len(past) / 100)
    monkeypatch.setattr(pacer, "thread_time", lambda: past.count("c") / 100)
    usage = SimpleNamespace(getrusage=lambda who: SimpleNamespace(ru_nvcsw=past.count("w")))
    monkeypatch.setattr(pacer, "resource", usage)

    def read(store):
        for activity in between + "c":
            store.entries_at(P, [1])
            past.append(activity)

    with pytest.raises(Interrupted) if is_interrupted else nullcontext():
        attempt(writer.storage, read, None)


def test_a_check_returns_early(writer):
    with slow_disk():
        assert 1 <= attempt(writer.storage, lambda store: store.check(P, 1, ALL_BYTES), None).entries < 20


def erase(writer):
    writer.remove(deletions.erasure(A))
    writer.scavenge(NEVER)


def outcome(read):
    try:
        return read()
    except Corrupt:
        return Corrupt


@pytest.mark.parametrize("is_in_flight", [False, True])
@pytest.mark.parametrize(
    "change",
    [
        erase,
        lambda writer: writer.storage.write([PartitionWrite(P, truncate_from=10)]),
        lambda writer: writer.storage.drop(P),
    ],
    ids=["erasure", "truncation", "drop"],
)
def test_a_record_that_changes_after_its_fetch_is_not_returned(writer, stuck, change, is_in_flight):
    def read(store):
        return store.entries_at(P, range(1, 11))

    store = writer.storage
    progress = fetching_for(store, read)
    assert stuck.reached.wait(DEADLINE_S)
    before = read(store)
    if not is_in_flight:
        stuck.release.set()
        assert finished(store, read, progress) == before
    change(writer)
    stuck.release.set()
    assert outcome(lambda: finished(store, read, progress)) == outcome(lambda: read(store)) != before


def test_a_stuck_fetch_delays_no_other(writer, stuck):
    store = writer.storage
    first = fetching_for(store, whole_log)
    assert stuck.reached.wait(DEADLINE_S)
    assert finished(store, scattered, fetching_for(store, scattered)) == scattered(store)
    assert not first.is_ready


def test_closing_ends_a_fetch_and_releases_the_database(writer, stuck):
    store = writer.storage
    progress = fetching_for(store, whole_log)
    assert stuck.reached.wait(DEADLINE_S)
    with ThreadPoolExecutor() as pool:
        closing = pool.submit(store.close)
        stuck.release.set()
        closing.result()
    with pytest.raises(StorageFault, match="closed"):
        finished(store, whole_log, progress)
    reopen(writer)
    assert len(whole_log(writer.storage)) == ENTRIES


async def test_a_corrupt_record_fails_only_the_reader_that_needs_it(writer):
    store = writer.storage
    (record,) = store.records(P, 42, 42, 0)
    (blobs,) = store.path.rglob("*.blob")
    with blobs.open("r+b") as file:
        file.seek(file.read().index(record[2000:2016]))
        file.write(bytes(16))
    with slow_disk():
        assert len(await paced(store, lambda: store.entries(P, 1, 41, ALL_BYTES))) == 41
        with pytest.raises(Corrupt):
            await paced(store, lambda: whole_log(store))
    assert store.is_suspect


async def test_the_loop_reads_in_short_steps_if_no_thread_can_start(writer, monkeypatch):
    def refuse(thread):
        raise RuntimeError("can't start new thread")

    with slow_disk() as disk, monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        assert len(await paced(writer.storage, lambda: scattered(writer.storage))) == ENTRIES // 2
    disk.assert_short_steps(14)


def test_a_reader_recalls_a_value_until_the_log_is_truncated(writer):
    progress = fetching_for(writer.storage, whole_log)

    def recalled(value):
        return finished(writer.storage, lambda store: store.pacer.recall(P, "key", value), progress)

    assert recalled(1) == 1
    writer.write(writer.request(A))
    assert recalled(2) == 1
    writer.storage.write([PartitionWrite(P, None, ENTRIES, [])])
    assert recalled(3) == 3


def test_a_copy_of_a_log_in_short_steps_makes_few_large_reads(tmp_path):
    count, size = 700, 3000
    writer = Writer(opened(tmp_path))
    for _ in range(count):
        event = NewEvent("Tested", writer.random.randbytes(size), encoding=BINARY)
        writer.write(AppendRequest((append_part(A, [event], "any"),)))
    expected, records = writer.storage.records(P, 1, count, ALL_BYTES), []
    writer.storage.close()
    with closing(opened(tmp_path)) as store, slow_disk() as disk:
        while len(records) < count:
            with background_scan(store.pacer):
                records += store.records(P, len(records) + 1, count, 512 << 10)
    assert records == expected
    assert disk.reads <= count * size // (128 << 10)
