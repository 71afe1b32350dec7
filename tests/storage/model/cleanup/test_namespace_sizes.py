"""A partition's count of the namespaces equals their live events and timers, however it is interleaved
with writes, scavenging and restarts."""

from unittest.mock import patch

import msgspec
import pytest

from allsource.storage.memory import MemoryStorage
from allsource.storage.model.cleanup.namespace_sizes import LABEL_BYTES, MARK_BYTES
from allsource.storage.model.deletion.deletions import deletion, erasure, truncation
from allsource.storage.model.errors import DiskFull
from allsource.storage.model.log import PartitionWrite
from allsource.storage.model.packing import pack
from allsource.storage.model.stream_names.namespaces import Namespace, Namespaces
from allsource.storage.reading.log_view import LogView
from allsource.storage.reading.timers import timers_at
from tests.storage import scavenge_contract, timer_log_contract
from tests.storage.contract import PARTITIONS, P
from tests.storage.scavenge_contract import ALWAYS, NEVER, Writer
from tests.storage.timer_log_contract import TimerWriter
from tests.support.counts import IN_A, IN_B, A, B, finish, opened, save, scavenge, size_of, waiting_of


def check(count, writer, namespace):
    """Compare with the events and timers that readers get. A chunk's array adds one byte to its events."""
    log, prefixes = LogView(writer.storage, P, lambda: NEVER, lambda _: ()), namespace.prefixes
    events = [
        event
        for entry in writer.entries()
        for event in entry.events()
        if event.stream.startswith(prefixes)
        and not log.deletion(event.stream).blanks(event.version, event.version)
    ]
    size = sum(len(pack((bytes(16), e.type, e.data, e.metadata, 0))) for e in events)
    for stream in timer_log_contract.STREAMS:
        size += sum(
            len(pack(timer)) for timer in log.timers(stream)[0].pending if stream.startswith(prefixes)
        )
    live = {(e.stream, e.version) for e in events}
    size += sum(
        LABEL_BYTES + len(label.encode())
        for entry in writer.entries()
        for part in entry.parts
        if any((part.stream, part.first_version + at) in live for at in range(part.count))
        for label in part.labels
    )
    size += sum(MARK_BYTES + len(name) for name in writer.storage.mark_names(P, prefixes[0], "", 9))
    assert size <= size_of(count, namespace) <= size + len(events)
    assert not count.is_provisional(count.tallies[namespace.prefixes[0]])


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.parametrize(
    ("kind", "streams"), [(Writer, scavenge_contract.STREAMS), (TimerWriter, timer_log_contract.STREAMS)]
)
def test_the_count_is_exact_after_any_interleaving(kind, streams, seed, monkeypatch):
    monkeypatch.setattr("allsource.storage.model.cleanup.namespace_sizes._PAGE_BYTES", 3000)
    monkeypatch.setattr("allsource.storage.model.cleanup.namespace_sizes._PARTS_MAX", 3)
    monkeypatch.setattr("allsource.storage.model.cleanup.namespace_sizes._WRITTEN_BYTES", 4000 * PARTITIONS)
    writer = kind(MemoryStorage(partition_count=PARTITIONS), seed)
    every = [Namespace(name, (name.partition("{")[0],)) for name in [streams[0], *streams[-2:], "m"]]
    count, random = opened(writer, every[0]), writer.random
    for _ in range(200):
        last = writer.last
        writer.act()
        if seed % 2 and writer.last > last:
            count.written.add(writer.storage.entries(P, last + 1, writer.last, 1 << 30))
        count.bound, roll = random.randint(count.bound, writer.last), random.random()
        for _ in range(random.choice((0, 0, 1, 5))):
            count.step()
        if roll < 0.06:
            count.namespaces = Namespaces(random.sample(every, random.randint(1, 3)))
        elif roll < 0.12:
            scavenge(count, writer, random.choice((NEVER, ALWAYS)))
        elif roll < 0.16:
            count = opened(writer, *count.namespaces)
    count.namespaces = Namespaces(every)
    finish(count, writer)
    for namespace in every:
        check(count, writer, namespace)
        timed = [stream for stream in streams if stream.startswith(namespace.stream_prefixes)]
        pending = sum(len(timers_at(writer.storage, P, stream)[0].pending) for stream in timed)
        assert count.tallies[namespace.prefixes[0]].timers == pending
    scavenge(count, writer, is_thorough=True)
    assert not any(waiting_of(count, namespace) for namespace in every)


@pytest.fixture
def writer():
    writer = Writer(MemoryStorage(partition_count=PARTITIONS))
    for _ in range(100):
        writer.write(writer.request(IN_A, 3), writer.request(IN_B))
    return writer


def entries_read(writer, action):
    storage, read = writer.storage, []

    def noting(method):
        return lambda *arguments: read.extend(found := method(*arguments)) or found

    with (
        patch.object(storage, "entries", noting(storage.entries)),
        patch.object(storage, "entries_at", noting(storage.entries_at)),
    ):
        action()
    return len(read)


def test_older_events_are_provisional_until_they_are_counted_once(writer):
    count = opened(writer, A)
    while not count.tallies:
        count.step()
    assert count.is_provisional(count.tallies[A.prefixes[0]])
    finish(count, writer)
    check(count, writer, A)
    assert entries_read(writer, lambda: finish(count, writer)) == 0

    restarted = opened(writer, A._replace(name="renamed", quota_bytes=5))
    assert entries_read(writer, lambda: finish(restarted, writer)) == 0
    assert size_of(restarted, A) == size_of(count, A)


def test_a_namespace_keeps_its_size_while_a_further_prefix_is_counted(writer):
    finish(count := opened(writer, A), writer)
    count.namespaces = Namespaces([A._replace(prefixes=("a", "b"))])
    while "b" not in count.tallies:
        count.step()
    check(count, writer, A)


def test_new_entries_are_not_read_again_and_replaced_ones_do_not_count(writer):
    finish(count := opened(writer, A), writer)
    end = writer.storage.load(P)
    for events in (50, 1):
        writer.storage.write([PartitionWrite(P, end.hard, end.last_index + 1)])
        for _ in range(2):
            writer.write(writer.request(IN_A, events))
            count.written.add(writer.storage.entries_at(P, [writer.last]))
    finish(count, writer)
    check(count, writer, A)
    writer.write(writer.request(IN_A))
    count.written.add(writer.storage.entries_at(P, [writer.last]))
    assert entries_read(writer, lambda: finish(count, writer)) == 0
    check(count, writer, A)


def test_a_namespace_without_streams_needs_no_scan(writer):
    count = opened(writer, new := Namespace("new", ("new-",)))
    assert entries_read(writer, lambda: finish(count, writer)) == 0
    check(count, writer, new)


@pytest.mark.parametrize("command", [truncation(IN_A, 3), erasure(IN_A, [150])])
def test_a_small_removal_reads_few_entries(writer, command):
    finish(count := opened(writer, A, B), writer)
    writer.remove(command)
    assert entries_read(writer, lambda: finish(count, writer)) < 5
    check(count, writer, A)


def test_a_large_removal_delays_neither_new_entries_nor_a_small_one(writer, monkeypatch):
    monkeypatch.setattr("allsource.storage.model.cleanup.namespace_sizes._SLICES_AT_ONCE", 1)
    finish(count := opened(writer, A, B), writer)
    for command in (deletion(IN_A), truncation(IN_B, 2)):
        writer.remove(command)
        writer.write(writer.request(IN_B))
        count.bound = writer.last
        for _ in range(10):
            count.step()
    assert count.is_provisional(count.tallies[A.prefixes[0]])
    check(count, writer, B)
    finish(count, writer)
    assert size_of(count, A) == 0


def test_erasures_that_are_archived_are_subtracted_once():
    writer = Writer(MemoryStorage(partition_count=PARTITIONS))
    writer.write(writer.request(IN_A, 2400))
    finish(count := opened(writer, A), writer)
    for versions in (range(1, 1400, 2), range(1401, 2400, 2), [2], [1, 4]):
        writer.remove(erasure(IN_A, versions))
    finish(count, writer)
    writer.remove(erasure(IN_A, [1, 3, 6]))
    finish(count, writer)
    assert writer.storage.has_format_5
    live = writer.live().values()
    assert size_of(count, A) == sum(len(pack((bytes(16), e.type, e.data, e.metadata, 0))) for e in live)


def test_a_saved_count_is_ignored_once_scavenging_has_passed_it(writer):
    finish(opened(writer, A), writer)
    writer.remove(truncation(IN_A, 200))
    writer.scavenge(NEVER)
    finish(count := opened(writer, A), writer)
    check(count, writer, A)


def test_a_saved_count_is_of_one_replica(writer):
    finish(opened(writer, A), writer)
    assert opened(writer, A).tallies
    assert not opened(writer, A, number=1).tallies


@pytest.mark.parametrize("has_deletions", [False, True])
def test_a_count_of_the_previous_release_is_used_unless_it_may_lack_something(has_deletions):
    writer, key = Writer(MemoryStorage(partition_count=PARTITIONS)), f"namespace-sizes/{P}"
    writer.write(writer.request(IN_A, 3)._replace(labels=()))
    if has_deletions:
        writer.remove(truncation(IN_A, 2))
    finish(count := opened(writer, A), writer)
    index, replica, tallies, *_ = msgspec.msgpack.decode(writer.storage.get_meta(key))
    writer.storage.put_meta({key: msgspec.msgpack.encode([index, replica, tallies])})

    upgraded = opened(writer, A)
    assert bool(upgraded.tallies) != has_deletions
    finish(upgraded, writer)
    assert (size_of(upgraded, A), waiting_of(upgraded, A)) == (size_of(count, A), waiting_of(count, A))


def test_only_the_entries_of_a_term_that_the_replica_has_led_are_traffic(writer):
    finish(count := opened(writer, A), writer)
    for leads in (False, True):
        writer.write(writer.request(IN_A, 3))
        term = writer.storage.entries_at(P, [writer.last])[0].term
        count.led_term = term if leads else term + 1  # elected after it has received the entry
        finish(count, writer)
        assert count.tallies["a"].take_appended()[0] == 3 * leads


def test_a_full_disk_does_not_keep_scavenging_waiting(writer):
    count = opened(writer, A)
    with patch.object(writer.storage, "stage_meta", side_effect=DiskFull("full")):
        save(count, writer)
    assert count.saved == writer.last
