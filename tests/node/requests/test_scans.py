"""A scan of a partition returns its live events, reports damage, and looks up few deletions."""

from contextlib import closing
from random import Random
from unittest import mock

import pytest

from allsource.storage.memory import MemoryStorage
from allsource.storage.model.deletion import deletions, views
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.partition import partition_of
from allsource.storage.model.reads.pages import ReadPartition
from allsource.storage.rocksdb import keys
from tests.seeds import draw_seed
from tests.storage.contract import PARTITIONS, P
from tests.storage.scavenge_contract import Writer
from tests.support.pages import pages_of
from tests.support.rocksdb import open_rocks

STREAMS = [name for n in range(6000) if partition_of(name := ("o-%d", "t{%d}")[n % 2] % n, PARTITIONS) == P]


@pytest.fixture
def rocks(tmp_path):
    with closing(open_rocks(tmp_path / "store")) as storage:
        yield storage


def test_a_damaged_record_is_reported(rocks):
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
        with pytest.raises(Corrupt):
            pages_of(rocks).answer(ReadPartition(P), P, 9)
        rocks._database.events[key] = records[at]


def test_a_deletion_affects_only_its_own_events(rocks):
    writer = Writer(rocks)
    for stream in STREAMS[:5] * 4:
        writer.write(writer.request(stream, labels=("a",)))
    writer.remove(deletions.truncation(STREAMS[1], 2))
    writer.remove(deletions.erasure(STREAMS[3], [2]))
    page = pages_of(rocks).answer(ReadPartition(P), P, writer.last)
    events = [event for event in page.events() if event.stream[0] != "$"]
    assert (len(events), page.deleted) == (19, 1)
    assert [(each.stream, each.version) for each in events if each.erased] == [(STREAMS[3], 2)]
    assert [each.labels for each in events] == [() if each.erased else ("a",) for each in events]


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
