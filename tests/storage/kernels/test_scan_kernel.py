"""A scan of a real log returns the same pages with the kernel as without it."""

from contextlib import closing
from random import Random
from unittest import mock

import pytest

from allsource.config.schema import Limits
from allsource.node.requests.read.pages import Pages
from allsource.storage import kernels
from allsource.storage.memory import MemoryStorage
from allsource.storage.model.appends.append import AppendRequest, append_part
from allsource.storage.model.deletion import deletions, views
from allsource.storage.model.entry import GAP
from allsource.storage.model.events import NewEvent
from allsource.storage.model.partition import partition_of
from allsource.storage.model.reads.pages import ReadPartition, events_in_python
from allsource.storage.reading.entries import RecentEntries
from allsource.storage.rocksdb import keys
from tests.seeds import draw_seed
from tests.storage.contract import PARTITIONS, P
from tests.storage.scavenge_contract import ALWAYS, A, Writer
from tests.storage.timer_log_contract import TimerWriter
from tests.support.pages import pages_of
from tests.support.rocksdb import open_rocks
from tests.support.scans import Kernel

pytestmark = pytest.mark.skipif(not kernels.IS_NATIVE, reason="needs the C extension")
TYPES = ("Tested", "Paid", "Geändert")
STREAMS = [name for n in range(6000) if partition_of(name := ("o-%d", "t{%d}")[n % 2] % n, PARTITIONS) == P]


@pytest.fixture
def rocks(tmp_path):
    with closing(open_rocks(tmp_path / "store")) as storage:
        yield storage


def grow(writer, steps):
    random, timers = writer.random, TimerWriter(writer.storage)

    def request(stream):
        (count,) = random.choices((1, 3, 300), (30, 6, 1))
        events = [NewEvent.json(random.choice(TYPES), number) for number in range(count)]
        labels = random.choice(((), (("a",),), (("é", "b:1"),)))
        return AppendRequest((append_part(stream, events, "any"),), labels=labels)

    for _ in range(steps):
        if (roll := random.random()) < 0.1 and writer.term == 1:
            timers.now_us = writer.last + 1
            timers.write(timers.setting(STREAMS[0], "due", 1 << 50, events=random.randrange(2)))
        elif roll < 0.6:
            writer.act()
        else:
            writer.write(*map(request, random.sample(STREAMS[:8], random.choice((1, 1, 3)))))


def any_read(random, end):
    def rarely(value, default):
        return value if random.random() < 0.25 else default

    return ReadPartition(
        P,
        rarely(1, random.randint(1, end.next_position)),
        random.choice((3, 10, 40, 1000)),
        types=rarely(tuple(random.sample(TYPES, random.randint(1, 2))), ()),
        not_types=rarely(tuple(random.sample(TYPES, random.randint(1, 2))), ()),
        since_us=rarely(random.randint(1, end.last_index), 0),
        until_us=rarely(random.randint(1, end.last_index), 0),
        notices=rarely(True, False),
        ordered=True,
    ).among(rarely(random.choice(("s", "$", "é", ("o-", "t{"))), ""))


@pytest.mark.parametrize("backend", ["memory", "rocks"])
def test_pages_are_equal_before_during_and_after_scavenging(backend, request):
    storage = (
        request.getfixturevalue("rocks")
        if backend == "rocks"
        else MemoryStorage(partition_count=PARTITIONS)
    )
    writer, kernel = Writer(storage, draw_seed()), Kernel(kernels)
    random = writer.random
    for _ in range(4):
        writer.write(writer.request(A))
    writer.remove(deletions.deletion(A))
    for steps in (0, 0, random.randrange(30), None):
        grow(writer, 40)
        writer.scavenge(ALWAYS, steps)
        end = storage.load(P)
        for _ in range(60):
            limits = Limits(read_bytes_max=random.choice((random.randint(1, 4000), 1 << 20)))
            read = any_read(random, end), P, end.last_index - random.choice((0, 0, 9))
            page, expected = (
                each.outcome(Pages(storage, RecentEntries(storage), limits).answer, *read)
                for each in (kernel, Kernel())
            )
            assert page == expected, read
            events = events_in_python(page.slices, P, True, page.labels)
            assert [(each, each.labels) for each in page.events()] == [
                (each, each.labels) for each in events
            ]
    assert kernel.taken > 100
    assert GAP in {entry.kind for entry in writer.entries()}


def test_damage_is_reported_alike(rocks):
    writer, random = Writer(rocks), Random(draw_seed())
    for stream in STREAMS[:9]:
        writer.write(writer.request(stream, labels=("a",)))
    records = [entry.record for entry in writer.entries()]
    for _ in range(60):
        at = random.randrange(1, 8)
        flipped = bytearray(records[at])
        flipped[random.randrange(len(flipped))] ^= 1 << random.randrange(8)
        key = keys.entry_key(P, at + 1)
        rocks._database.events[key] = random.choice(
            (bytes(flipped), bytes(flipped), records[at][:-1], b"x", records[at + 1])
        )
        actual, expected = (
            each.outcome(pages_of(rocks).answer, ReadPartition(P), P, 9)
            for each in (Kernel(kernels), Kernel())
        )
        assert isinstance(actual, str)
        assert actual == expected
        rocks._database.events[key] = records[at]


def test_a_deletion_affects_only_the_records_of_its_events(rocks):
    writer, kernel = Writer(rocks), Kernel(kernels)
    for stream in STREAMS[:5] * 4:
        writer.write(writer.request(stream, labels=("a",)))
    writer.remove(deletions.truncation(STREAMS[1], 2))
    writer.remove(deletions.erasure(STREAMS[3], [2]))
    page = kernel.outcome(pages_of(rocks).answer, ReadPartition(P), P, writer.last)
    assert (kernel.taken, page.deleted, sum(event.erased for event in page.events())) == (18, 1, 1)


@pytest.mark.parametrize(("listed_max", "is_listed"), [(100, True), (8, False)])
def test_few_deletions_cost_no_lookup_for_each_stream(monkeypatch, listed_max, is_listed):
    monkeypatch.setattr(views, "_LISTED_AT_ONCE", 4)
    monkeypatch.setattr(views, "_LISTED_MAX", listed_max)
    writer = Writer(storage := MemoryStorage(partition_count=PARTITIONS))
    for stream in STREAMS[:120]:
        writer.write(writer.request(stream))
    pages = pages_of(storage)
    for deleted in (STREAMS[:120:10], [STREAMS[115]]):
        for stream in deleted:
            writer.remove(deletions.deletion(stream))
        with mock.patch.object(storage, "mark", wraps=storage.mark) as mark:
            page = pages.answer(ReadPartition(P), P, writer.last)
        assert [event for event in page.events() if event.stream[0] != "$"] == list(writer.data.values())
        assert (mark.call_count < 40) == is_listed
