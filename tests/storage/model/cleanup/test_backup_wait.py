"""Scavenging while deletions wait for a backup."""

from allsource.storage.memory import MemoryStorage
from allsource.storage.model.cleanup.backup_wait import (
    BackupWait,
    newest_backup,
    reported_backup,
    waiting_period,
)
from allsource.storage.model.cleanup.scavenge import Scavenge
from allsource.storage.model.deletion.deletions import INTACT, deletion, erasure, expiry, truncation
from allsource.storage.model.stream_names.snapshots import stream_of_snapshots
from tests.seeds import draw_seed
from tests.storage.contract import PARTITIONS, P
from tests.storage.scavenge_contract import ALWAYS, A, B, Writer

WAIT = BackupWait(range(ALWAYS))


def new_writer(seed=0):
    return Writer(MemoryStorage(cluster_id="c", node_id="n1", partition_count=PARTITIONS), seed)


def scavenge(writer, wait=WAIT, examined=0):
    run = Scavenge(writer.storage, P, writer.last, ALWAYS, wait=wait, examined=examined)
    list(run.steps())
    return run.examined


def test_retention_clears_an_entry_that_it_shares_with_a_waiting_deletion():
    writer = new_writer()
    writer.write(writer.request(A), writer.request(B))
    writer.remove(deletion(A))
    writer.remove(expiry(B, 2))
    scavenge(writer)
    assert list(writer.stored()) == [(A, 1)]


def test_a_deletion_waits_until_its_events_are_erased():
    writer = new_writer()
    writer.write(writer.request(B))
    writer.write(writer.request(B))
    writer.remove(deletion(B))
    examined = scavenge(writer)
    assert list(writer.stored()) == [(B, 1), (B, 2)]
    writer.remove(erasure(B, [1]))
    examined = scavenge(writer, examined=examined)
    assert list(writer.stored()) == [(B, 2)]
    writer.remove(erasure(B))
    scavenge(writer, examined=examined)
    assert not writer.stored()


def test_old_snapshots_do_not_wait():
    assert not WAIT.holds(truncation(stream_of_snapshots(A, "state", is_scoped=False), 2), INTACT)


def test_retention_does_not_remove_what_a_user_has_truncated_from_the_same_stream():
    writer = new_writer()
    for _ in range(4):
        writer.write(writer.request(A), writer.request(B))
    for command in (truncation(A, 3), expiry(A, 4), expiry(A, 5), expiry(B, 2), expiry(B, 5)):
        writer.remove(command)
    examined = scavenge(writer)
    assert list(writer.stored()) == [(A, 1), (A, 2), (A, 3), (A, 4)]
    scavenge(writer, None, examined)
    assert not writer.stored()


def test_a_reported_backup_never_becomes_newer():
    assert reported_backup(backup_us=90, sent_us=100, now_us=160) == 90, "a late message"
    assert reported_backup(backup_us=590, sent_us=600, now_us=100) == 90, "a clock that is ahead"
    assert newest_backup(known_us=80, reported_us=90, now_us=100) == 90
    assert newest_backup(known_us=80, reported_us=500, now_us=100) == 80
    assert newest_backup(known_us=0, reported_us=500, now_us=100) == 500, "the cluster takes backups"


def test_a_backup_that_is_dated_in_the_future_ends_no_wait():
    assert 95 not in waiting_period(backup_us=96, now_us=100, wait_us=10)
    assert 95 in waiting_period(backup_us=500, now_us=100, wait_us=10)


def test_waiting_only_delays_the_removal():
    writer, examined, wait = new_writer(draw_seed()), 0, WAIT
    for _ in range(80):
        writer.act()
        if writer.random.random() < 0.1:  # a backup; the writer dates each entry by its index
            wait = wait._replace(period_us=range(writer.last, ALWAYS))
        examined = scavenge(writer, wait, examined)
        assert writer.live().items() <= writer.stored().items()
    scavenge(writer, None, examined)
    assert writer.stored() == writer.live()
    assert not list(writer.storage.verify(P))
