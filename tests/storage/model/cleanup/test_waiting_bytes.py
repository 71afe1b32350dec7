"""A count knows which removed bytes its log still holds (rule 160)."""

import pytest

from allsource.storage.memory import MemoryStorage
from allsource.storage.model.cleanup.backup_wait import BackupWait
from allsource.storage.model.cleanup.namespace_sizes import LABEL_BYTES
from allsource.storage.model.cleanup.waiting_bytes import NOTES_MAX, Scavenged, WaitingBytes, note
from allsource.storage.model.deletion.deletions import deletion, erasure, expiry, truncation
from allsource.storage.model.deletion.erasure_scope import ErasureScope
from allsource.storage.model.stream_names.namespaces import Namespace
from tests.storage import timer_log_contract
from tests.storage.contract import PARTITIONS
from tests.storage.scavenge_contract import ALWAYS, NEVER, Writer
from tests.support.counts import (
    IN_A,
    IN_B,
    A,
    B,
    finish,
    opened,
    scavenge,
    size_of,
    waiting_of,
)

NO_BACKUP_YET = BackupWait(range(10**9))


@pytest.fixture
def writer():
    writer = Writer(MemoryStorage(partition_count=PARTITIONS))
    for _ in range(10):
        writer.write(writer.request(IN_A), writer.request(IN_B))
    return writer


@pytest.fixture
def count(writer):
    finish(count := opened(writer, A, B), writer)
    return count


def removed(count, writer, namespace, command):
    """The bytes that a command takes from the size."""
    before = size_of(count, namespace)
    writer.remove(command)
    finish(count, writer)
    assert size_of(count, namespace) < before
    return before - size_of(count, namespace)


def test_labels_count_until_the_last_event_of_their_append_is_removed():
    plain, labelled = writers = [Writer(MemoryStorage(partition_count=PARTITIONS)) for _ in range(2)]
    plain.write(plain.request(IN_A, 2))
    labelled.write(labelled.request(IN_A, 2, labels=("größe:9",)))
    counts = [opened(each, A) for each in writers]
    for version, extra in (1, len("größe:9".encode()) + LABEL_BYTES), (2, 0):
        for count, each in zip(counts, writers, strict=True):
            each.remove(erasure(IN_A, [version]))
            finish(count, each)
        assert size_of(counts[1], A) - size_of(counts[0], A) == extra


def test_a_deletion_waits_until_the_backup_also_across_a_restart_or_a_new_count(count, writer):
    size = removed(count, writer, A, deletion(IN_A))
    scavenge(count, writer, wait=NO_BACKUP_YET)
    counts = [count, opened(writer, A, B), opened(writer, A, B, number=1)]
    for each in counts:
        finish(each, writer)
        assert (waiting_of(each, A), waiting_of(each, B)) == (size, 0)
    scavenge(count, writer, wait=BackupWait(range(writer.last + 1, 10**9)))
    assert waiting_of(count, A) == 0


@pytest.mark.parametrize("command", [expiry(IN_B, 5), erasure(IN_B, [2, 3])], ids=["retention", "erasure"])
def test_what_needs_no_backup_does_not_wait_behind_another_teams_deletion(count, writer, command):
    removed(count, writer, B, truncation(IN_B, 2))
    scavenge(count, writer)
    size = removed(count, writer, A, deletion(IN_A))
    assert removed(count, writer, B, command) == waiting_of(count, B)
    scavenge(count, writer, wait=NO_BACKUP_YET)
    assert (waiting_of(count, A), waiting_of(count, B)) == (size, 0)


def test_retention_waits_behind_a_deletion_in_its_own_stream(count, writer):
    size = removed(count, writer, A, truncation(IN_A, 3)) + removed(count, writer, A, expiry(IN_A, 6))
    scavenge(count, writer, wait=NO_BACKUP_YET)
    assert (waiting_of(count, A), (IN_A, 5) in writer.stored()) == (size, True)


def test_a_teams_own_scavenge_releases_only_its_bytes_and_for_good(count, writer):
    size = removed(count, writer, A, deletion(IN_A))
    removed(count, writer, B, deletion(IN_B))
    scope = ErasureScope((B.name,), (), B.stream_prefixes)
    scavenge(count, writer, wait=NO_BACKUP_YET._replace(ended_in=(scope,)))
    finish(count, writer)
    restarted = opened(writer, A, B)
    assert (waiting_of(restarted, A), waiting_of(restarted, B)) == (size, 0)
    assert {stream for stream, _ in writer.stored()} == {IN_A}


def test_replaced_timers_wait_for_the_window():
    writer = timer_log_contract.TimerWriter(MemoryStorage(partition_count=PARTITIONS))
    stream = timer_log_contract.STREAMS[0]
    team = Namespace("team", (stream.partition("{")[0],))
    count, waiting = opened(writer, team), []
    for due_us in range(1000, 1003):
        writer.write(writer.setting(stream, "remind", due_us))
        finish(count, writer)
        waiting.append(waiting_of(count, team))
    assert 0 == waiting[0] < waiting[1] < waiting[2]
    finish(recounted := opened(writer, team, number=1), writer)
    scavenge(count, writer, NEVER)
    assert waiting_of(count, team) == waiting_of(recounted, team) == waiting[2]
    scavenge(count, writer, ALWAYS)
    assert waiting_of(count, team) == 0


def test_the_notes_stay_few_and_release_nothing_early_and_little_late():
    waiting, deletions = WaitingBytes(), 1000
    for index in range(1, deletions + 1):
        note(waiting.for_backup, index, 1)
    assert (len(waiting.for_backup), waiting.total) == (NOTES_MAX, deletions)
    for cleared in range(0, deletions + 1, 50):
        waiting.release(Scavenged(deletions, cleared, deletions))
        assert 0 <= waiting.total - (deletions - cleared) < deletions / 7
