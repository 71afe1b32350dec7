"""Pages show exactly the live events and count the deleted ones, however far scavenging has come."""

import pytest

from allsource.cluster.protocol.requests import (
    FindEventId,
    ListStreams,
    ReadLag,
    ReadPartition,
    ReadStream,
    ReadTag,
    read_from,
)
from allsource.storage.memory import MemoryStorage
from allsource.storage.model.chunks import unpack_chunk
from allsource.storage.model.deletion import deletions
from allsource.storage.model.errors import NotFound, StreamDeleted
from allsource.storage.model.log import PartitionWrite
from allsource.storage.model.partition import SYSTEM_PREFIX, tag_of
from allsource.storage.reading import backlog
from tests.storage.contract import PARTITIONS, P
from tests.storage.scavenge_contract import ALWAYS, STREAMS, TAG, A, Writer
from tests.support.pages import pages_of


def read_all(pages, request, bound):
    """All events of a read, the number of deleted ones, and all data that its chunks carried."""
    events, deleted, sent = [], 0, set()
    while True:
        page = pages.answer(request, P, bound)
        events += page.events()
        deleted += page.deleted
        sent |= {
            event[2]
            for run in page.slices
            if run.stream[:1] != SYSTEM_PREFIX
            for event in unpack_chunk(run.chunk)
        }
        if not page.next_from or page.next_from > getattr(page, "last_position", page.next_from):
            return events, deleted, sent - {b""}
        request = read_from(request, page.next_from)


def check_reads(writer, pages, limit):
    bound, storage = writer.last, writer.storage
    live = sorted(writer.data.values(), key=lambda event: event.position)
    reads = [(ReadPartition(P, limit=limit), live, storage.load(P).next_position - 1)]
    if tag := storage.tag_head(P, TAG):
        reads.append((ReadTag(TAG, limit=limit), [e for e in live if tag_of(e.stream)], tag.number))
    listed = {info.stream: info for info in pages.answer(ListStreams(P), P, bound).streams}
    assert set(listed) <= set(STREAMS)
    for stream in STREAMS:
        own = [event for event in live if event.stream == stream]
        if stream not in listed:
            assert own == []
            with pytest.raises(NotFound):
                pages.answer(ReadStream(stream), P, bound)
            continue
        info = listed[stream]
        assert [event.version for event in own] == list(range(info.first_version, info.current_version + 1))
        assert pages.answer(ReadStream(stream, limit=0), P, bound).first_version == info.first_version
        assert read_all(pages, ReadStream(stream, limit=limit), bound)[:2] == (own, 0)
        assert read_all(pages, ReadStream(stream, 1, limit), bound)[:2] == (own, info.first_version - 1)
        assert read_all(pages, ReadStream(stream, 0, limit, False), bound)[:2] == (own[::-1], 0)
        until_us = writer.random.randint(1, bound)
        earlier = read_all(pages, ReadStream(stream, limit=limit, until_us=until_us), bound)[0]
        assert earlier == [event for event in own if event.timestamp_us <= until_us]
    for prefix in ("", A):
        after = writer.random.randrange(reads[0][2] + 1)
        left = sum(event.position > after and event.stream.startswith(prefix) for event in live)
        assert pages.answer(ReadLag(P, after, prefix), P, bound)[:4] == (P, reads[0][2], left, True)
    for event in writer.random.sample(writer.appended, min(5, len(writer.appended))):
        found = pages.answer(FindEventId(P, event.id), P, bound)
        assert (found.events(), found.next_from) == ([e for e in live if e.id == event.id], 0)
    for request, expected, total in reads:
        for forward in (True, False):
            events, deleted, sent = read_all(pages, request._replace(forward=forward), bound)
            assert [e for e in events if e.stream[0] != SYSTEM_PREFIX] == expected[:: 1 if forward else -1]
            assert len(events) + deleted == total
            assert sent <= {event.data for event in live}


@pytest.mark.long
@pytest.mark.parametrize("seed", range(6))
def test_reads_show_the_live_events_before_during_and_after_scavenging(seed):
    writer = Writer(MemoryStorage(partition_count=PARTITIONS), seed)
    cached = pages_of(writer.storage)
    for _ in range(8):
        for _ in range(15):
            writer.act()
        for steps in (0, writer.random.randrange(30), None):
            writer.scavenge(writer.random.choice((ALWAYS, writer.last // 2)), steps)
            check_reads(writer, cached, limit=100)
            check_reads(writer, pages_of(writer.storage), limit=writer.random.randint(1, 3))


@pytest.mark.parametrize("seed", range(3))
def test_a_replica_that_lacks_the_deletion_records_counts_the_holes(seed):
    writer = Writer(MemoryStorage(partition_count=PARTITIONS), seed)
    for _ in range(80):
        writer.act()
    writer.scavenge(ALWAYS)
    replica = MemoryStorage(partition_count=PARTITIONS)
    for entry in writer.entries():
        replica.write([PartitionWrite(P, entries=[entry])])
        pages = pages_of(replica)
        for info in pages.answer(ListStreams(P), P, entry.index).streams:
            events, deleted, _ = read_all(pages, ReadStream(info.stream, 1, 2), entry.index)
            assert len(events) + deleted == info.current_version


def test_a_deletion_applies_from_its_commit_on():
    writer = Writer(MemoryStorage(partition_count=PARTITIONS))
    writer.write(writer.request(A, 3))
    writer.remove(deletions.deletion(A))
    writer.remove(deletions.deletion(A, forever=True))
    pages = pages_of(writer.storage)
    assert len(pages.answer(ReadStream(A), P, 1).events()) == 3
    with pytest.raises(NotFound):
        pages.answer(ReadStream(A), P, 2)
    assert pages.answer(ReadStream(A, 2, waits=True), P, 2).deleted == 2
    with pytest.raises(StreamDeleted):
        pages.answer(ReadStream(A, waits=True), P, 3)


def test_a_long_backlog_is_estimated_and_never_as_zero(monkeypatch):
    writer = Writer(MemoryStorage(partition_count=PARTITIONS))
    for stream, appends in ((STREAMS[1], 300), (A, 100)):
        for _ in range(appends):
            writer.write(writer.request(stream, 2))
    monkeypatch.setattr(backlog, "PARTITION_WORK_BYTES", 30_000)

    def lag():
        return pages_of(writer.storage).answer(ReadLag(P, 0), P, writer.last)

    assert (lag().events, lag().is_exact) == (800, False)
    writer.remove(deletions.deletion(STREAMS[1]))
    assert lag().events == pytest.approx(200, rel=0.25)
    writer.remove(deletions.deletion(A))
    assert (lag().events, lag().is_exact) == (1, False)
