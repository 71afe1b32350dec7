"""On a slow disk, no request holds the event loop for long, and each has the result of a fast disk."""

import asyncio
import shutil
import threading
import time
from contextlib import closing, nullcontext
from itertools import count
from random import Random
from types import SimpleNamespace
from unittest.mock import Mock
from uuid import uuid4

import pytest

from allsource.cluster.budgets.time_slices import Scheduler, TimeSlices
from allsource.cluster.consumer_groups.host import GroupHost
from allsource.cluster.protocol.requests import (
    FindEventId,
    FindEvents,
    ListStreams,
    LookupIds,
    ReadDeleted,
    ReadLag,
    ReadPartition,
    ReadStats,
    ReadStream,
    ReadTag,
    ReadTimers,
)
from allsource.node.observe.instruments import Instruments
from allsource.node.requests.context import ReadContext
from allsource.node.requests.read.cold import ACTIVE_MAX, CONNECTION_MAX, ColdReads
from allsource.node.requests.read.reads import Reads
from allsource.storage.model.answers import StreamAppend
from allsource.storage.model.appends.append import deletion_request
from allsource.storage.model.deletion import views
from allsource.storage.model.deletion.deletions import erasure, truncation
from allsource.storage.model.events import BINARY, NewEvent
from allsource.storage.model.labels import Condition, Match
from allsource.storage.model.queries import append_request
from allsource.storage.pacing import Interrupted
from allsource.storage.reading import backlog
from allsource.storage.reading.answers import Pages
from allsource.storage.reading.entries import RecentEntries
from allsource.storage.rocksdb import fetching, pacer
from allsource.storage.rocksdb.storage import claim_and_open
from tests.node.requests.read_path import Core
from tests.node.requests.write_path import P, WritePath
from tests.storage.timer_contract import timer
from tests.support.nodes import running
from tests.support.slow_disk import restart_cold, slow_disk

OLD = "{a}-old"
STREAMS = [f"{{b}}-{number:02}" for number in range(40)]
DEADLINE_S = 60
NEVER_US = 1 << 60
RANDOM = Random(1)


def event(size=10):
    return NewEvent("Tested", RANDOM.randbytes(size), encoding=BINARY)


def append(streams, size=10, **options):
    parts = [StreamAppend(stream, [event(size)], **options) for stream in streams]
    return append_request("appends", parts, compress=False)


def removal(command):
    return deletion_request(command, uuid4().bytes, 1)


class Node(WritePath):
    """The write path and the read path over RocksDB, with a real clock."""

    now = property(lambda self: time.monotonic_ns() // 1000, lambda self, value: None)

    def __init__(self, path, log=()):
        super().__init__(
            storage=claim_and_open(path, cluster_id="c", node_id="n1", partitions=1, durability="os"),
            tag_bytes=1 << 30,
        )
        self.storage.load(P)
        self.replica, self.end_step = Core(), lambda: None
        self.core.log = list(log)
        self.core.commit = self.replica.commit = len(log)
        self.pages = Pages(self.storage, self.entries, self.limits)

    def serve_reads(self):
        loop = asyncio.get_running_loop()
        self.reads = Reads(
            self.replica,
            self.pages,
            GroupHost(self.pages, 1, lambda partition: 1, lambda: self.now),
            Instruments(self.metrics),
            retry=self.retried.append,
            now_us=lambda: self.now,
            scheduler=TimeSlices(loop.call_soon, lambda: self.now, 4000),
            call_soon=loop.call_soon_threadsafe,
        )

    def turn(self):
        self.end_step()
        return super().turn()

    def store(self, *requests, user=""):
        answers = [self.ask(each, NEVER_US, user)[1] for each in requests]
        while not all(answers):
            self.settle()
        self.replica.commit = self.core.commit
        return [each[0] for each in answers]

    def read(self, request, source=None):
        answer = asyncio.get_running_loop().create_future()
        self.reads.local(ReadContext(request, P, self.now, NEVER_US, False, answer.set_result, 0, source))
        return answer


@pytest.fixture(scope="module")
def filled(tmp_path_factory):
    """A closed store. Each of `STREAMS` has its head, its timer and its deletion in blocks of their own."""
    node = Node(tmp_path_factory.mktemp("cold") / "n1")
    requests = [append(STREAMS)]
    node.store(*requests)
    for stream in STREAMS:
        node.store(append([stream] * 120))
        node.store(append([stream], 5000, timers=[timer("t")]))
        node.store(removal(truncation(stream, 2)), append([OLD], 5000, labels=["l"]))
        requests.append(append([OLD], 3000, labels=["l"]))
        node.store(requests[-1])
    node.storage.close()
    ids = tuple(part.first_id for entry in node.core.log for part in entry.parts if part.stream == OLD)
    return SimpleNamespace(path=node.storage.path, log=node.core.log, requests=requests, ids=ids)


@pytest.fixture
async def cold(filled, tmp_path):
    """Opens a copy of the store, with empty caches."""
    nodes = []

    def opened():
        nodes.append(Node(shutil.copytree(filled.path, tmp_path / str(len(nodes))), filled.log))
        nodes[-1].serve_reads()
        return nodes[-1]

    yield opened
    for node in nodes:
        node.storage.close()


READS = {
    "stream": ReadStream(OLD),
    "stream backward": ReadStream(OLD, forward=False),
    "stream by type": ReadStream(OLD, types=("Absent",)),
    "stream subscription": ReadStream(OLD, waits=True),
    "tag": ReadTag("b", limit=2000),
    "tag query": ReadTag("a", query=(Match(("l",)),)),
    "partition": ReadPartition(P, limit=2000),
    "partition backward": ReadPartition(P, limit=2000, forward=False),
    "partition subscription": ReadPartition(P, 500, prefix=OLD, waits=True),
    "find": FindEvents(P, ("l",)),
    "find backward": FindEvents(P, ("l",), forward=False),
    "list": ListStreams(P),
    "statistics": ReadStats(P),
    "lag": ReadLag(P, 0),
    "event id": FindEventId(P, bytes(16)),
    "first ids": LookupIds(OLD, ()),
    "timers": ReadTimers(P),
    "timers by time": ReadTimers(P, by_time=True),
    "deleted": ReadDeleted(P, 1, 1 << 40),
}


@pytest.mark.parametrize("name", READS)
async def test_a_read_takes_short_steps(cold, filled, name):
    request = LookupIds(OLD, filled.ids) if name == "first ids" else READS[name]
    expected, node = await cold().read(request), cold()
    assert not isinstance(expected, Exception)
    with slow_disk() as disk:
        assert await node.read(request) == expected
    disk.assert_short_steps()


@pytest.mark.parametrize("name", ["tag", "partition backward", "find", "list", "deleted"])
async def test_an_interrupted_step_adds_nothing_to_a_paused_page(cold, monkeypatch, name):
    expected, node = await cold().read(READS[name]), cold()
    monkeypatch.setattr(views, "STEP_WORK", 16 << 10)
    with slow_disk(0.002):
        assert await node.read(READS[name]) == expected


APPENDS = {
    "many appends": lambda filled: [append([stream]) for stream in STREAMS],
    "many streams": lambda filled: [append(STREAMS)],
    "checks": lambda filled: [
        append_request(
            "appends",
            [StreamAppend("{b}", [event()]), *[StreamAppend(stream, [], 122) for stream in STREAMS[:-1]]],
            compress=False,
        )
    ],
    "retries": lambda filled: filled.requests,
    "condition": lambda filled: [append([OLD])._replace(condition=Condition((Match(types=["Absent"]),)))],
    "timers": lambda filled: [append(STREAMS, timers=[timer("u")], cancel_timers=["t"])],
    "deletions": lambda filled: [removal(erasure(stream)) for stream in STREAMS],
}


@pytest.mark.parametrize("name", APPENDS)
async def test_an_append_takes_short_steps_and_keeps_its_place(cold, filled, name):
    requests = [append(STREAMS[-1:]), *APPENDS[name](filled), append([STREAMS[-1]])]

    def outcomes(node):
        node.wall_us += 1000
        return [(each.last_position, each.duplicate) for each in node.store(*requests, user="with a quota")]

    expected, node = outcomes(cold()), cold()
    with slow_disk() as disk:
        node.end_step = disk.end_step
        assert outcomes(node) == expected
    disk.assert_short_steps()


async def test_a_commit_of_cold_entries_wakes_a_subscription_in_short_steps(cold):
    node = cold()
    node.replica.commit = 1
    page = node.read(READS["stream subscription"])
    while not node.reads.long_polls.count:  # noqa: ASYNC110
        await asyncio.sleep(0)
    with slow_disk() as disk:
        node.replica.commit = node.core.commit
        node.reads.committed(P, node.core.commit)
        assert len((await page).events()) == 2 * len(STREAMS)
    disk.assert_short_steps()


@pytest.fixture
def stuck(cold, monkeypatch):
    """Stops each thread after its read, until `release` is set."""
    read, events = fetching._read, SimpleNamespace(reached=threading.Event(), release=threading.Event())

    def read_and_stop(*arguments):
        records = read(*arguments)
        events.reached.set()
        events.release.wait(DEADLINE_S)
        return records

    monkeypatch.setattr(fetching, "_read", read_and_stop)
    yield events
    events.release.set()


async def stuck_read(node, stuck, source=None):
    with slow_disk():
        page = node.read(ReadStream(OLD), source)
        assert await asyncio.to_thread(stuck.reached.wait, DEADLINE_S)
    return page


async def test_appends_and_cached_reads_pass_a_read_that_waits_for_the_disk(cold, stuck):
    node = cold()
    page = await stuck_read(node, stuck)
    node.store(append(["new"]))
    assert len((await node.read(ReadStream("new"))).events()) == 1
    assert not page.done()
    stuck.release.set()
    assert len((await page).events()) == 2 * len(STREAMS)


async def test_a_read_returns_nothing_that_was_erased_during_its_fetch(cold, stuck):
    node = cold()
    page = await stuck_read(node, stuck)
    node.store(removal(erasure(OLD)))
    stuck.release.set()
    assert [each.data for each in (await page).events()] == [b""] * 2 * len(STREAMS)


async def test_a_cold_read_waits_until_its_caller_accepts_responses(cold, stuck):
    class Source:
        closing, accepts, refused = False, True, asyncio.Event()

        def accepts_responses(self):
            if not self.accepts:
                self.refused.set()
            return self.accepts

    node, source = cold(), Source()
    page = await stuck_read(node, stuck, source)
    source.accepts = False
    stuck.release.set()
    await source.refused.wait()
    assert not page.done()
    source.accepts = True
    node.reads.on_drain(source)
    assert len((await page).events()) == 2 * len(STREAMS)


def test_few_reads_hold_records_and_an_expired_one_frees_its_place():
    served, callbacks = [], []
    cold = ColdReads(lambda context, bound: served.append(context), Scheduler(), callbacks.append)
    contexts = [ReadContext(ReadStream(OLD), P, 0, 0, False, [].append) for _ in range(ACTIVE_MAX + 2)]
    for context in contexts:
        context.progress = SimpleNamespace(when_ready=lambda callback: None)  # its fetch never ends
        cold.add(context, 1)
    assert [context for context in contexts if context.progress is None] == contexts[-2:]
    assert not callbacks
    contexts[0].expire()
    cold.forget_finished()
    while callbacks:
        callbacks.pop()()
    assert (served, cold.count) == (contexts[-2:], ACTIVE_MAX - 1)


async def test_a_node_serves_more_cold_reads_than_it_has_places(tmp_path):
    async with running(tmp_path, 1) as nodes:
        async with nodes.client() as client:
            for _ in range(30):
                await client.append(OLD, event(5000))
        await restart_cold(nodes)
        async with nodes.client() as client:
            with slow_disk() as disk:
                pages = await asyncio.gather(*[client.read_stream(OLD) for _ in range(ACTIVE_MAX + 4)])
    assert {len(page.events) for page in pages} == {30}
    disk.assert_short_steps()


def interrupted_at_each_lookup(node, request, between=lambda: None):
    """The answer as of the newest commit, and the number of attempts."""
    pages, progress = Pages(node.storage, RecentEntries(node.storage, 0), node.limits), None
    for attempts in range(1, 250):
        pages.last_position(P, node.core.commit)  # the newest entry is always in memory
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(pacer.RocksPacer, "is_overdue", lambda self: True)
            patch.setattr(pacer, "cached_record", lambda database, key: None)
            pages.pacer.begin(progress, uses_threads=False)
            try:
                return pages.answer(request, P, node.core.commit), attempts
            except Interrupted as interrupted:
                progress = interrupted.progress
            finally:
                pages.pacer.end()
        between()
    pytest.fail("the read does not end")


@pytest.mark.parametrize("name", ["position", "time", "label and time", "lag"])
def test_appends_do_not_prolong_a_search(tmp_path, monkeypatch, name):
    monkeypatch.setattr(backlog, "PARTITION_WORK_BYTES", 4 << 10)
    node = Node(tmp_path / "n1")

    def grow(entries=3, events=9):
        for _ in range(entries):
            later_us = node.core.log[-1].timestamp_us if node.core.log else 0
            part = StreamAppend(OLD, [event() for _ in range(events)], labels=["l"])
            node.store(append_request("appends", [part], compress=False)._replace(after_us=later_us))

    with closing(node.storage):
        grow(150, 7)
        grow(150, 1)
        wanted = node.core.log[140]
        request = {
            "position": ReadPartition(P, wanted.first_position, 1),
            "time": ReadPartition(P, limit=1, since_us=wanted.timestamp_us),
            "label and time": FindEvents(P, ("l",), limit=1, since_us=wanted.timestamp_us),
            "lag": ReadLag(P, 0),
        }[name]
        _, when_idle = interrupted_at_each_lookup(node, request)
        node.storage.index_of_position(P, 1)
        answer, attempts = interrupted_at_each_lookup(node, request, grow)
        assert answer == node.pages.answer(request, P, node.core.commit)
        assert attempts <= 2 * when_idle


def test_a_read_passes_the_backlog_of_another_connection():
    served, callbacks = [], []
    cold = ColdReads(lambda context, bound: served.append(context.source), Scheduler(), callbacks.append)
    for source in ["busy"] * 3 * ACTIVE_MAX + ["other"]:
        cold.add(ReadContext(ReadStream(OLD), P, 0, 0, False, [].append, 0, source), 1)
    while callbacks:
        callbacks.pop(0)()
    assert served.index("other") == CONNECTION_MAX
    assert (len(served), cold.count) == (3 * ACTIVE_MAX + 1, 0)


@pytest.mark.parametrize("by_time", [False, True])
async def test_a_page_of_timers_continues_where_it_was_interrupted(cold, by_time):
    node, request = cold(), ReadTimers(P, by_time=by_time)
    node.storage.mark = Mock(wraps=node.storage.mark)
    answer, attempts = interrupted_at_each_lookup(node, request)
    assert node.storage.mark.call_count <= 2 * attempts + len(STREAMS)
    assert answer == node.pages.answer(request, P, node.core.commit)


async def test_an_interrupted_page_of_timers_shows_one_commit(cold):
    node, request = cold(), ReadTimers(P, fired_after=0)
    _, attempts = interrupted_at_each_lookup(node, request)
    left = count(attempts - 10, -1)

    def cancel_near_the_end():
        if next(left) == 0:
            node.store(append(STREAMS[1:], cancel_timers=["t"]))

    answer, _ = interrupted_at_each_lookup(node, request, cancel_near_the_end)
    assert len(answer.streams) == 1
    assert answer == node.pages.answer(request, P, node.core.commit)


@pytest.mark.parametrize(
    ("read_s", "scans", "is_interrupted"), [(0.0001, 1, False), (0.0001, 20, True), (0.0004, 1, True)]
)
async def test_only_a_long_read_is_repeated_on_a_fast_disk(
    cold, monkeypatch, read_s, scans, is_interrupted
):
    node = cold()
    with slow_disk(0) as disk, pytest.raises(Interrupted) if is_interrupted else nullcontext():
        monkeypatch.setattr(pacer, "monotonic", lambda: disk.reads * read_s)
        monkeypatch.setattr(pacer.WaitClock, "_sample", lambda self: (disk.reads * read_s, disk.reads))
        node.storage.pacer.begin()
        for _ in range(scans):
            node.storage.entries_at(P, range(1, 100))
    assert disk.reads * read_s > 2 * pacer.WAIT_S


async def test_short_waits_beside_a_fetch_do_not_make_the_disk_look_fast(cold, stuck, monkeypatch):
    node = cold()
    page = await stuck_read(node, stuck)
    with slow_disk(0) as disk, monkeypatch.context() as patch:
        patch.setattr(pacer, "monotonic", lambda: disk.loop_reads / 1000)
        patch.setattr(
            pacer.WaitClock, "_sample", lambda self: (disk.loop_reads / 1000, 9 * disk.loop_reads)
        )
        with pytest.raises(Interrupted):
            node.pages.committed(P, 1, node.core.commit)
    assert disk.loop_reads < 10
    stuck.release.set()
    await page
