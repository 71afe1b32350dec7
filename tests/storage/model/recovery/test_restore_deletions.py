"""A restore to a random point of a log with deletions, of which a backup copied a part after scavenging."""

from itertools import count

import pytest

from allsource.config.schema import Limits
from allsource.storage.memory import MemoryStorage
from allsource.storage.model.appends.append import AppendRequest, append_part
from allsource.storage.model.deletion.deletions import deletion, truncation
from allsource.storage.model.deletion.views import state_at
from allsource.storage.model.entry import EVENTS, GAP, decode_entry, make_entry, make_gap
from allsource.storage.model.errors import NotFound, StreamDeleted
from allsource.storage.model.events import NewEvent
from allsource.storage.model.log import HardState, PartitionWrite
from allsource.storage.model.reads.pages import ReadPartition, ReadStream, ReadTag
from allsource.storage.model.recovery import restore_deletions
from allsource.storage.model.recovery.before_deletion import user_deletions
from allsource.storage.model.recovery.restore_deletions import LaterDeletions, LogRepair
from allsource.storage.reading.entries import RecentEntries
from allsource.storage.reading.reader import LogReader
from tests.storage.contract import PARTITIONS, P
from tests.storage.scavenge_contract import ALWAYS, NEVER, STREAMS, TAG, A, Writer

pytestmark = pytest.mark.long


def new_writer(seed):
    return Writer(MemoryStorage(cluster_id="c", node_id="n1", partition_count=PARTITIONS), seed)


def act(writer, times):
    for _ in range(times):
        writer.act()


def numbers(storage):
    """The version of each stream, and the newest number of the tag."""
    heads = {stream: storage.head(P, stream) for stream in STREAMS}
    tag = storage.tag_head(P, TAG)
    return {stream: head.version for stream, head in heads.items() if head} | {
        TAG: tag.number if tag else 0
    }


def readable(writer):
    """The events with data. Reads by stream, by tag and by position must agree."""
    reader = LogReader(writer.storage, RecentEntries(writer.storage), Limits())
    page = reader.read_partition(ReadPartition(P), writer.last)
    events = {(one.stream, one.version): one for one in page.events() if one.stream in STREAMS}
    for stream in STREAMS:
        try:
            page = reader.read_stream(ReadStream(stream, 1, 1000), P, writer.last)
        except NotFound, StreamDeleted:
            continue
        assert page.events() == [one for one in events.values() if one.stream == stream]
        assert [one.version for one in page.events()] == [
            *range(page.first_version, page.current_version + 1)
        ]
        erased = state_at(writer.storage, P, stream)[0]
        assert all(one.erased == erased.blanks(one.version, one.version) for one in page.events())
    tagged = reader.read_tag(ReadTag(TAG, 1, 1000), P, writer.last)
    assert tagged.events() == [one for one in events.values() if one.tag_number]
    assert len(tagged.events()) + tagged.deleted == tagged.last_number
    return {key: event.data for key, event in events.items() if event.data}


def restore(log, point, *, undelete):
    """The writer of the restored log, and the versions that the restore names as missing."""
    later, new = LaterDeletions(P, PARTITIONS), new_writer(0)
    kept = [entry for entry in log if entry.first_index <= point]
    for entry in log[len(kept) :]:
        later.read_later(entry, is_same_backup=True)
    repair = LogRepair(later, kept, undelete=undelete)
    kept = [decode_entry(filled.record) for entry in kept for filled in repair.filled(entry)]
    new.term = kept[-1].term
    for append in repair.appends(b"restored%8d" % number for number in count()):
        end = kept[-1]
        kept.append(
            make_entry(
                partition=P,
                index=end.index + 1,
                term=end.term,
                kind=EVENTS,
                first_position=end.next_position,
                timestamp_us=end.timestamp_us,
                appends=[append],
                rewritten=not append.data,
            )
        )
    new.storage.write([PartitionWrite(P, HardState(new.term, "", kept[-1].index), None, kept)])
    spans = [(one.stream, span) for one in repair.missing() for span in (one.deleted, *one.erased) if span]
    return new, {(stream, version) for stream, (low, high) in spans for version in range(low, high + 1)}


def extend(log, writer):
    """Add an incremental backup to the chain."""
    for entry in writer.entries():
        if entry.index > (end := log[-1]).index:
            log.append(make_gap(entry, end.index + 1, end.next_position) if entry.kind == GAP else entry)


def events_in(writer, stream):
    return [event for entry in writer.entries() for event in entry.events(stream)]


@pytest.mark.parametrize(
    ("types", "restored"), [("AAA", "A A A"), ("CAB", "C A B"), ("BAB", "B $Lost $Lost")]
)
def test_a_placeholder_has_its_type_only_if_that_is_known(types, restored):
    old = new_writer(0)
    old.write(old.request(A))
    log = old.entries()
    old.write(AppendRequest((append_part(A, [NewEvent(name, b"1") for name in types], "any"),)))
    point, originals = old.last, events_in(old, A)
    old.remove(deletion(A))
    old.scavenge(NEVER)
    extend(log, old)
    kept, *lost = events_in(restore(log, point, undelete=True)[0], A)
    assert (kept, lost[0].id) == (originals[0], originals[1].id)
    assert [event.type for event in lost] == restored.split()


@pytest.mark.parametrize(("limit", "first_missing"), [(2400, 2), (2399, 1)])
def test_forgotten_versions_are_replaced_up_to_a_limit(monkeypatch, limit, first_missing):
    monkeypatch.setattr(restore_deletions, "FORGOTTEN_MAX", limit)
    old, stream = new_writer(0), STREAMS[-1]
    old.write(old.request(stream))
    log = old.entries()
    for size in (1200, 1200, 1, 1):  # the last deleted append stays as a hollow part
        old.write(old.request(stream, size))
    point = old.last
    old.remove(truncation(stream, 2403))
    old.scavenge(ALWAYS)
    extend(log, old)
    new, missing = restore(log, point, undelete=True)
    assert missing == {(stream, version) for version in range(first_missing, 2403)}
    assert not [found for entry in new.entries() for found in user_deletions(entry, stream)]
    assert not list(new.storage.verify(P))


@pytest.mark.parametrize("undelete", [False, True])
def test_a_stream_that_was_deleted_at_the_point_reopens_after_its_forgotten_versions(undelete):
    old = new_writer(0)
    old.write(old.request(A))
    old.write(old.request(A))
    old.remove(deletion(A))
    point = old.last
    old.write(old.request(A))
    old.remove(truncation(A, 4))
    old.scavenge(ALWAYS)
    new, _ = restore(old.entries(), point, undelete=undelete)
    new.write(new.request(A))
    assert list(readable(new)) == [(A, 3)]


@pytest.mark.parametrize("undelete", [False, True])
@pytest.mark.parametrize("seed", range(20))
def test_every_event_from_before_the_point_is_readable_or_named(seed, undelete):
    old = new_writer(seed)
    act(old, old.random.choice((1, 20)))
    log = old.entries()  # an earlier backup of the chain
    act(old, 20)
    point, before, reached = old.last, readable(old), numbers(old.storage)
    act(old, 25)
    old.scavenge(old.random.choice((NEVER, ALWAYS)))
    extend(log, old)

    new, missing = restore(log, point, undelete=undelete)
    restored = readable(new)
    assert {key: data for key, data in before.items() if key not in missing}.items() <= restored.items()
    assert not missing & restored.keys()
    if undelete:
        held = {(event.stream, event.version) for entry in log for event in entry.events() if event.data}
        assert missing & before.keys() == before.keys() - held
    else:
        assert restored.keys() == before.keys() & old.live().keys()
    assert all(numbers(new.storage)[name] >= number for name, number in reached.items())
    assert not list(new.storage.verify(P))
    new.scavenge(ALWAYS)
    assert readable(new) == restored
    act(new, 10)
    new.scavenge(ALWAYS)
    readable(new)
    assert not list(new.storage.verify(P))
