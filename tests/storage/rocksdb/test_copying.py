"""A partition is copied as rows: exactly, across kills, and only if its indexes match its log."""

import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace
from itertools import count, islice
from random import Random

import pytest
import zstandard
from msgspec.structs import replace as changed

from allsource.storage.files.checkpoint import CheckpointFailed
from allsource.storage.files.format import read_format
from allsource.storage.model.cleanup.scavenge import ScavengeProgress, progress_of, rewritten_as_of
from allsource.storage.model.deletion import deletions
from allsource.storage.model.entry import GAP, NOOP, Mark, make_entry, with_timestamp
from allsource.storage.model.errors import Corrupt, DirectoryInUse, DiskFull, StorageFault
from allsource.storage.model.log import HardState, PartitionWrite, damage_key
from allsource.storage.rocksdb import keys
from allsource.storage.rocksdb.copying import incoming, sending
from allsource.storage.rocksdb.copying.receiving import Receiver, received
from allsource.storage.rocksdb.copying.sending import Source
from allsource.storage.rocksdb.copying.snapshot import take_snapshot
from allsource.storage.rocksdb.copying.stream import BATCH_BYTES, FAMILIES, Batch, Cursor, decompressed
from allsource.storage.rocksdb.label_backlog import LABELS_AT_ONCE
from allsource.storage.rocksdb.reclaim import Reclaimer
from tests.releases.builds import PREVIOUS, build_of
from tests.seeds import draw_seed
from tests.storage.contract import P
from tests.storage.logs import LogModel
from tests.storage.scavenge_contract import ALWAYS, NEVER, A, B, Writer, check_lookups
from tests.storage.timer_log_contract import TimerWriter
from tests.support.copying import copy, install, receive, rows_of
from tests.support.rocksdb import biggest_table, copy_while_open, erase, flip, logged_bytes, open_rocks, wal

START = Cursor().encode()


@pytest.fixture
def sender(tmp_path):
    with closing(open_rocks(tmp_path / "sender")) as storage:
        yield storage


@pytest.fixture
def target(tmp_path):
    with closing(open_rocks(tmp_path / "target")) as storage:
        incoming.mark_incomplete(storage, P)
        yield storage


@pytest.fixture
def folder(target):
    return incoming.folder_of(target.path, P)


@pytest.fixture
def checkpoint(tmp_path, sender):
    """Returns a function that opens a new checkpoint of the sender."""
    numbers = count()

    def take():
        path = tmp_path / f"checkpoint-{next(numbers)}"
        take_snapshot(sender.path, 1, sender.database.db.latest_sequence_number(), path)
        return sources.enter_context(closing(Source(path)))

    with ExitStack() as sources:
        yield take


@pytest.fixture
def small_batches(monkeypatch):
    monkeypatch.setattr(sending, "BATCH_ROWS", 8)


def fill(storage, partition=P, entries=12, size=10):
    """A log with rows in every index, two terms, a vote and an uncommitted end."""
    log, random = LogModel(partition), Random(partition)
    log.configuration("n1", "n2")
    for number in range(entries):
        streams = ("a{t}", 2), (f"{'sé'[number % 2]}{number}", 1)
        marks, data = [Mark("m", number, 0)], random.randbytes(size)
        log.events(*streams, term=1 + (number > 5), marks=marks, labels=["red"][: number % 3], data=data)
    storage.write([PartitionWrite(partition, HardState(3, "n1", entries - 1), None, log.entries)])
    return log


def assert_same(target, sender):
    state = sender.load(P)
    assert target.load(P) == replace(state, hard=state.hard._replace(vote=""))
    assert rows_of(target, P) == rows_of(sender, P)
    assert not incoming.is_incomplete(target, P)
    check_lookups(target)


def holds(directory, data):
    return any(data in path.read_bytes() for path in directory.rglob("*") if path.is_file())


# -- the sender's checkpoint


@pytest.mark.parametrize(("module", "name"), [(os, "link"), (shutil, "copy")], ids=["tables", "logs"])
def test_a_checkpoint_survives_a_compaction_of_its_files(sender, checkpoint, monkeypatch, module, name):
    def compact_first(*paths):
        monkeypatch.undo()
        sender.write([log.write(log.events(("late", 1), term=3))])
        for family in sender.database.families.values():
            family.compact_range(None, None)
        getattr(module, name)(*paths)

    log = fill(sender)
    sender.prepare_snapshot()
    monkeypatch.setattr(module, name, compact_first)
    source = checkpoint()
    assert source.head(P, "late")
    assert rows_of(source, P) == rows_of(sender, P)


def test_a_checkpoint_fails_if_the_manifest_always_changes(sender, checkpoint, monkeypatch):
    def flush(*_):
        sender.stage_meta({"changed": b""})
        sender.database.meta.flush(wait=True)

    monkeypatch.setattr(shutil, "copy", flush)
    with pytest.raises(CheckpointFailed):
        checkpoint()


def test_a_checkpoint_beside_writes_and_flushes_is_one_instant(sender, checkpoint):
    log, random = fill(sender), Random(draw_seed())
    families = list(sender.database.families.values())

    def write():
        for _ in range(3):
            for _ in range(random.randrange(20)):
                data = random.randbytes(random.randrange(5000))
                sender.write([log.write(log.events(("busy", 1), term=3, data=data))])
            random.choice(families).flush(wait=False)

    with ThreadPoolExecutor(1) as thread:
        for _ in range(10):
            before, writing = len(log.entries), thread.submit(write)
            with closing(checkpoint()) as source:
                writing.result()
                assert source.offer(P).last_index >= before
                receive(source, sender, P)  # compares the indexes with the log


@pytest.mark.parametrize(("others", "overlaps"), [((), False), ((P - 1,), False), ((P - 1, P + 1), True)])
def test_an_installation_knows_whether_its_tables_arrive_between_others(
    sender, target, checkpoint, others, overlaps
):
    fill(sender)
    for partition in others:
        target.database.events.put(keys.partition_prefix(partition) + bytes(8), b"an entry")
    target.database.events.compact_range(None, None)
    receive(checkpoint(), target, P)
    installation = incoming.Installation(target, P)
    assert installation.overlaps() == overlaps
    while not rows_of(target, P)[keys.EVENTS]:
        installation.step()
    level_0 = int(target.database.events.property_value("rocksdb.num-files-at-level0"))
    assert level_0 == overlaps


# -- what arrives


def test_a_copy_has_the_rows_and_the_state_of_one_partition_but_no_vote(sender, checkpoint, target):
    fill(sender, P - 1), fill(sender, P + 1), fill(target, P - 1, 3), fill(target, P + 1, 3)
    log, neighbours = fill(sender), [rows_of(target, P - 1), rows_of(target, P + 1)]
    copy(checkpoint(), target, P)
    assert_same(target, sender)
    assert [rows_of(target, P - 1), rows_of(target, P + 1)] == neighbours
    log.cut(last := len(log.entries))
    write = log.write(log.events(("a{t}", 1), term=3), truncate_from=last)
    sender.write([write]), target.write([write])
    assert_same(target, sender)


@pytest.mark.usefixtures("small_batches")
def test_a_scavenged_log_arrives_with_its_gaps_and_its_format(sender, checkpoint, target):
    writer = Writer(sender, draw_seed())
    for _ in range(4):
        writer.write(writer.request(A))
    writer.remove(deletions.deletion(A))
    for forget_until_us in (ALWAYS, NEVER, None):
        for _ in range(40):
            writer.act()
        if forget_until_us is not None:
            writer.scavenge(forget_until_us)
    writer.write(writer.request(A, labels=("red",)))
    assert any(entry.kind == GAP for entry in writer.entries())
    copy(checkpoint(), target, P)
    assert_same(target, sender)
    assert read_format(target.path).has_deletions
    assert read_format(target.path).has_format_4
    assert rewritten_as_of(target, P) == rewritten_as_of(sender, P) > 0
    assert progress_of(target, P) == ScavengeProgress()
    writer.storage = target
    writer.scavenge(ALWAYS)
    assert writer.stored() == writer.live()
    check_lookups(target)


def test_timers_and_archived_erasures_arrive(sender, checkpoint, target, monkeypatch):
    monkeypatch.setattr(deletions, "RANGES_MAX", 3)
    timers, writer = TimerWriter(sender), Writer(sender)
    assert timers.write(timers.setting(B, "reminder", 50))
    writer.write(writer.request(A, 20))
    for versions in ([1, 3, 5], [7, 9]):
        writer.remove(deletions.erasure(A, versions))
    copy(checkpoint(), target, P)
    assert_same(target, sender)
    assert read_format(target.path).has_format_5
    due = TimerWriter(target).queue.page(writer.last, 50, "").due
    assert [each.timers.stream for each in due] == [B]


def test_label_rows_arrive_that_the_sender_had_not_written(sender, checkpoint, target, folder):
    log = LogModel(P)
    streams = [(f"s{number}{{t}}", 1) for number in range(LABELS_AT_ONCE // 30)]
    sender.defer_indexing()
    sender.write([log.write(log.events(*streams, labels=[str(number) for number in range(32)]))])
    sender.index_some()
    source = checkpoint()
    assert source.has_unindexed
    with closing(Receiver(folder, source.offer(P))) as receiver:
        while not receiver.has_all_rows:
            receiver.add(next(source.batches(P, receiver.cursor)))
        receiver.finish()
    install(target, P)
    assert list(target.verify(P)) == []


def test_erased_data_is_not_sent_and_a_purge_reaches_received_tables(sender, checkpoint, target):
    log, random = LogModel(P), Random(1)
    secrets = {A: random.randbytes(500), B: random.randbytes(9000)}
    for stream, data in secrets.items():
        log.events((stream, 1), data=data)
    sender.write([log.write(*[with_timestamp(entry, entry.index) for entry in log.entries])])
    sender.database.events.flush(wait=True)

    def erase_stream(storage, stream):
        writer = Writer(storage, stream)
        writer.remove(deletions.erasure(stream, [1]))
        writer.scavenge(NEVER)

    erase_stream(sender, A)
    source = checkpoint()
    assert holds(source.path, secrets[A][100:130])
    assert secrets[A][100:130] not in b"".join(source.batches(P, START))
    copy(source, target, P)
    erase_stream(target, B)
    assert holds(target.path, secrets[B][100:130])
    target.purge()
    assert not holds(target.path, secrets[B][100:130])


def test_a_batch_exceeds_its_size_only_by_one_record(sender, checkpoint):
    log = fill(sender, size=BATCH_BYTES // 8)
    sizes = [len(entry.record) for entry in log.entries]
    assert max(map(len, checkpoint().batches(P, START))) <= BATCH_BYTES + max(sizes) < sum(sizes)


# -- what is rejected


def put(storage, family, rows):
    """Change rows behind the storage's back. None deletes one."""
    for key, value in rows.items():
        stored = storage.database.families[family]
        stored.delete(key) if value is None else stored.put(key, value)


def assert_damage_is_rejected(sender, checkpoint, target, family, key):
    rows = rows_of(sender, P)[family]
    other = next(each for each in rows if rows[each] != rows[key])
    for damage in (
        {key: None},
        {key + b"1": rows[key]},
        {key: None, key + b"1": rows[key]},
        {key: rows[key][:-1] + bytes([rows[key][-1] ^ 1])},
        {key: rows[other], other: rows[key]},
    )[:: 3 if family == keys.EVENTS else 1]:  # the log's keys are not sent
        put(sender, family, damage)
        with pytest.raises(Corrupt):
            receive(checkpoint(), target, P)
        assert received(incoming.folder_of(target.path, P)) is None
        put(sender, family, {each: rows.get(each) for each in damage})
    with pytest.raises(StorageFault):
        incoming.Installation(target, P)
    copy(checkpoint(), target, P)
    assert_same(target, sender)


@pytest.mark.parametrize("family", FAMILIES)
def test_a_senders_damage_does_not_spread(sender, checkpoint, target, family):
    fill(sender)
    key = Random(draw_seed()).choice(list(rows_of(sender, P)[family])[1:-1])
    assert_damage_is_rejected(sender, checkpoint, target, family, key)


@pytest.mark.usefixtures("small_batches")
@pytest.mark.parametrize("case", ["not scavenged", "hollow", "the new append is truncated"])
def test_an_index_with_reused_ids_is_checked_row_by_row(sender, checkpoint, target, case):
    writer = Writer(sender)
    writer.write(reused := writer.request(A))
    for _ in range(9):
        writer.write(writer.request(B))
    live = keys.id_key(P, writer.entries()[-1].parts[0].first_id)
    writer.remove(deletions.deletion(A))
    if case == "hollow":
        writer.scavenge(NEVER)
    writer.window_start_us = ALWAYS
    writer.write(reused)
    assert sender.head(P, A).version == 2
    if case == "the new append is truncated":
        sender.write([PartitionWrite(P, HardState(1, "", writer.last - 1), writer.last)])
    assert_damage_is_rejected(sender, checkpoint, target, keys.IDS, live)


def feed(folder, offer, batches):
    incoming.discard(folder)
    with closing(Receiver(folder, offer)) as receiver:
        for batch in batches:
            receiver.add(batch)
        receiver.finish()


def test_a_log_must_be_continuous_and_match_its_offer(sender, checkpoint, folder):
    first = {"partition": P, "index": 1, "term": 2, "kind": NOOP, "first_position": 1, "timestamp_us": 5}
    sender.write([PartitionWrite(P, entries=[make_entry(**first)])])
    offer = changed(checkpoint().offer(P), last_index=2)

    def batches(**fields):
        records = make_entry(**first).record, make_entry(**first | {"index": 2} | fields).record
        return [batch.encode() for batch in (Batch(0, (), records), *map(Batch, range(len(FAMILIES))))]

    feed(folder, offer, batches())
    for name, value in {"partition": P + 1, "term": 1, "first_position": 2, "timestamp_us": 4}.items():
        with pytest.raises(Corrupt):
            feed(folder, offer, batches(**{name: value}))
    for fields in ({"last_index": 1}, {"last_index": 3}, {"commit": 3}, {"term": 1}):
        with pytest.raises(Corrupt):
            feed(folder, changed(offer, **fields), batches())
    with pytest.raises(Corrupt):
        feed(folder, changed(offer, last_index=3), batches(index=3))


@pytest.mark.usefixtures("small_batches")
def test_any_change_to_the_batches_is_rejected(sender, checkpoint, folder):
    fill(sender, entries=5)
    source, random = checkpoint(), Random(draw_seed())
    batches = list(source.batches(P, START))
    for at, batch in enumerate(batches):
        flipped, rows = bytearray(batch), Batch.decode(batch)
        flipped[random.randrange(len(batch))] ^= 1 << random.randrange(8)
        backwards = Batch(rows.family, rows.keys[::-1], rows.values[::-1]).encode()
        for instead in ([], [batch, batch], [batch[:-1]], [bytes(flipped)], [backwards]):
            if instead != [batch]:
                with pytest.raises(Corrupt):
                    feed(folder, source.offer(P), [*batches[:at], *instead, *batches[at + 1 :]])


def test_pages_hold_all_batches_in_fewer_bytes(sender, checkpoint, folder):
    fill(sender)
    source, cursor, sent = checkpoint(), START, []
    while cursor:
        page, cursor = source.page(P, cursor, 500)
        sent += page
    batches = list(source.batches(P, START))
    assert list(map(decompressed, sent)) == batches
    assert sum(map(len, sent)) < sum(map(len, batches))
    feed(folder, source.offer(P), sent)
    assert received(folder)


def test_a_compressed_batch_is_one_whole_frame_of_a_limited_size():
    frame = zstandard.compress(largest := bytes(BATCH_BYTES))
    assert decompressed(frame) == largest
    unsized = zstandard.ZstdCompressor(write_content_size=False).compress(b"a")
    for invalid in (frame[:4], frame[:-1], frame + frame, unsized, zstandard.compress(largest + b"a")):
        with pytest.raises(Corrupt):
            decompressed(invalid)


def test_a_sender_offers_only_an_intact_replica(sender, checkpoint):
    fill(sender)
    sender.put_meta({damage_key(P): b"a record fails its CRC"})
    source = checkpoint()
    for partition in (P, P + 1, -1, 1 << 16):
        with pytest.raises(StorageFault):
            source.offer(partition)


def test_a_sender_reports_a_corrupt_block(sender, tmp_path):
    fill(sender, entries=40, size=900)
    sender.database.events.flush(wait=True)
    sender.checkpoint(tmp_path / "checkpoint")
    flip(table := biggest_table(tmp_path / "checkpoint"), table.stat().st_size // 2)
    with closing(Source(tmp_path / "checkpoint")) as source, pytest.raises(Corrupt):
        list(source.batches(P, START))


def test_a_copy_needs_free_space_its_folder_and_an_unused_replica(sender, checkpoint, target, folder):
    fill(sender)
    source = checkpoint()
    with pytest.raises(DiskFull):
        receive(source, target, P, disk_free_bytes_min=1 << 60)
    with closing(Receiver(folder, source.offer(P))), pytest.raises(DirectoryInUse):
        receive(source, target, P)
    target.write([PartitionWrite(P + 1, HardState(1, "n2", 0))])
    with pytest.raises(StorageFault):
        incoming.mark_incomplete(target, P + 1)


# -- kills


@pytest.mark.usefixtures("small_batches")
def test_a_killed_receiver_repeats_only_its_unfinished_table(sender, checkpoint, target, folder):
    fill(sender, entries=60, size=600)
    source, starts = checkpoint(), []
    while received(folder) is None:
        with closing(Receiver(folder, source.offer(P), table_bytes=16 << 10)) as receiver:
            assert receiver.cursor not in starts
            starts.append(receiver.cursor)
            for batch in islice(source.batches(P, receiver.cursor), 3 if receiver.last_index < 60 else 25):
                receiver.add(batch)
            if receiver.has_all_rows:
                receiver.finish()
    assert len(starts) > 4
    install(target, P)
    assert_same(target, sender)


def test_a_copy_starts_again_with_another_checkpoint_or_damaged_progress(
    sender, checkpoint, target, folder
):
    fill(sender)
    first, second = checkpoint(), checkpoint()
    for source in (first, second):
        receive(first, target, P)
        if source is first:
            flip(folder / "PROGRESS", 200)
        with closing(Receiver(folder, source.offer(P))) as receiver:
            assert (receiver.cursor, list(folder.glob("*.sst"))) == (START, [])


@pytest.fixture
def crashes(sender, checkpoint, target, tmp_path, small_batches):
    """The target's directory after a power cut before each step of an installation."""
    fill(sender, entries=40, size=900)
    receive(checkpoint(), target, P, table_bytes=1)
    other, directories = LogModel(P + 1), []
    installation, is_complete = incoming.Installation(target, P), False
    target.sync()
    synced = logged_bytes(wal(target.path))
    while not is_complete:
        directories.append(directory := tmp_path / f"crash-{len(directories)}")
        copy_while_open(target, target.path, directory)
        erase(wal(directory), synced, logged_bytes(wal(directory)))
        target.write([other.write(other.events(("s", 1)))])
        mark = (target.path / "SYNCED").read_bytes()
        is_complete = installation.step()
        if (target.path / "SYNCED").read_bytes() != mark:
            synced = logged_bytes(wal(target.path))
    assert len(directories) > len(FAMILIES) + 2
    return directories


def test_an_installation_continues_after_a_power_cut_at_any_step(sender, crashes):
    for directory in crashes:
        with closing(open_rocks(directory)) as target:
            assert incoming.is_incomplete(target, P)
            install(target, P)
            assert_same(target, sender)
    with closing(open_rocks(crashes[-1])) as target:
        assert_same(target, sender)
        assert not incoming.folder_of(target.path, P).exists()


ROLLED_BACK = """
import pathlib, sys
from allsource.node.reconcile.local_replicas import DamagedPartitions
from allsource.storage.files.directory import claim_existing
from allsource.storage.rocksdb.storage import RocksStorage

for path in sys.argv[2:]:
    storage = RocksStorage(claim_existing(pathlib.Path(path)))
    damage = DamagedPartitions(storage, [int(sys.argv[1])])
    damage.verify_again()
    print([state.last_index for state in damage.states().values()])
    storage.close()
"""


@pytest.mark.process
def test_the_previous_release_serves_no_half_replica(sender, target, crashes):
    target.close()
    directories = [*crashes, target.path]
    served = build_of(PREVIOUS).run("-c", ROLLED_BACK, str(P), *map(str, directories)).split()
    assert served == [*["[]"] * len(crashes), f"[{sender.load(P).last_index}]"]


# -- beside the store's other work


@pytest.mark.parametrize("is_reclaimed", [True, False])
def test_a_copy_replaces_a_dropped_replica(sender, checkpoint, target, monkeypatch, is_reclaimed):
    fill(sender), fill(target, entries=20), fill(target, P + 1)
    with monkeypatch.context() as patch:
        if not is_reclaimed:
            patch.setattr(Reclaimer, "dropped", lambda *_: None)
        target.drop(P)
    copy(checkpoint(), target, P)
    assert_same(target, sender)


@pytest.mark.parametrize("event", ["drop", "repair", "other checkpoint", "lost tables"])
def test_a_disturbed_installation_fails_and_leaves_the_replica_to_raft(
    sender, checkpoint, target, folder, event
):
    log = fill(sender)
    receive(checkpoint(), target, P)
    installation = incoming.Installation(target, P)
    assert not any(installation.step() for _ in range(3))
    if event == "drop":
        target.drop(P)
    elif event == "repair":
        target.database.begin_copy(keys.STREAMS)
        assert not installation.step()
        assert installation.waits_for
        target.database.take_copy(target.sync)
    elif event == "other checkpoint":
        receive(checkpoint(), target, P)
        installation = incoming.Installation(target, P)
    else:
        shutil.rmtree(folder)
    with pytest.raises(StorageFault):
        installation.step()
    incoming.abandon(target, P)
    assert not any(rows_of(target, P).values())
    target.write([PartitionWrite(P, sender.load(P).hard._replace(vote=""), None, log.entries)])
    assert_same(target, sender)


def test_on_a_slow_disk_an_installation_waits_for_the_pause_gate(sender, checkpoint, target):
    fill(sender)
    receive(checkpoint(), target, P)
    target.pause_gate.harmless_s = -1
    installation = incoming.Installation(target, P)
    assert not any(installation.step() for _ in range(20))
    assert target.pause_gate.is_requested
    assert not any(rows_of(target, P).values())
    target.pause_gate.open()
    install(target, P)
    assert_same(target, sender)
