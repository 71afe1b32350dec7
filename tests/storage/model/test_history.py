"""Where a forced log's new history starts, and how cursors carry histories."""

import base64

import msgpack
import pytest

from allsource.storage.memory import MemoryStorage
from allsource.storage.model.answers import AppendResult
from allsource.storage.model.cleanup.scavenge import Scavenge
from allsource.storage.model.entry import GAP, Mark
from allsource.storage.model.history import (
    CONTINUED,
    FOUNDED,
    HISTORY_MAX,
    ORIGIN,
    Fork,
    common_end,
    stamped,
    unstamped,
)
from allsource.storage.model.log import HardState, PartitionWrite, forks_in
from allsource.storage.model.reads.subscriptions import (
    EventSource,
    names_history,
    read_cursor_and_lineages,
    write_cursor,
)
from allsource.storage.model.recovery.forced import forced
from tests.storage.logs import LogModel

TRACK = EventSource("partition", 3)


@pytest.mark.parametrize(("voters", "after"), [(("n1", "n2", "n3"), 3), (("n1", "n2"), 5)])
def test_entries_that_a_lost_quorum_may_have_replaced_belong_to_the_new_history(voters, after):
    log, storage = LogModel(0), MemoryStorage(partition_count=1)
    entries = [log.configuration(*voters, term=0), *[log.events(("s", 1), term=1) for _ in range(4)]]
    storage.write([PartitionWrite(0, HardState(1, "n1", 3), None, entries)])
    storage.write([forced(storage.load(0), ["n1"], "test", history=77)])
    assert forks_in(storage.load(0).configurations) == (Fork(after, 77),)


@pytest.mark.parametrize(
    ("seen", "number", "end"),
    [
        ((), 0, 0),
        ((), 10, 10),
        ((), 11, 10),
        ((Fork(10, 7),), 20, 20),
        ((Fork(10, 7),), 21, 20),
        ((Fork(10, 9),), 10, 10),
        ((Fork(10, 9),), 11, None),
        ((Fork(0, 8),), 99, 99),
    ],
)
def test_what_two_lineages_have_in_common(seen, number, end):
    assert common_end(seen, number, (Fork(10, 7), Fork(20, 8))) == end


def test_a_cursor_before_every_fork_is_one_of_version_1_to_the_released_versions():
    unnamed, in_origin = write_cursor({TRACK: 11}), write_cursor({TRACK: 11}, {TRACK: (Fork(10, 7),)})
    assert unnamed == "lAEBAws"
    assert msgpack.unpackb(base64.urlsafe_b64decode(in_origin + "==")) == [1, 1, 3, 11]
    assert (names_history(unnamed), names_history(in_origin)) == (False, True)
    text = write_cursor({TRACK: 12}, {TRACK: (Fork(10, 7),)})
    assert read_cursor_and_lineages(text, [TRACK]) == ({TRACK: 12}, {TRACK: (Fork(0, 7),)})


def test_the_cursor_of_a_new_cluster_names_its_history_once():
    cursor = {EventSource("partition", partition): 1 + partition for partition in range(1024)}
    lineages = dict.fromkeys(list(cursor)[1:], (Fork(0, HISTORY_MAX, FOUNDED),))
    text = write_cursor(cursor, lineages)
    assert len(text) <= len(write_cursor(cursor)) + 8
    assert read_cursor_and_lineages(text, list(cursor)) == (cursor, lineages)


def test_an_uncommitted_founding_does_not_make_the_entries_of_a_single_voter_unconfirmed():
    log, storage = LogModel(0), MemoryStorage(partition_count=1)
    entries = [
        log.configuration("n1", term=0),
        log.configuration("n1", term=1),
        log.events(("s", 1), term=1),
    ]
    storage.write([PartitionWrite(0, HardState(1, "n1", 1), None, entries)])
    storage.write([forced(storage.load(0), ["n1"], "test", history=77, cause=CONTINUED)])
    assert forks_in(storage.load(0).configurations) == (Fork(3, 77, CONTINUED),)


def test_scavenging_merges_no_gaps_across_a_fork():
    log, storage = LogModel(0), MemoryStorage(partition_count=1)
    entries = [log.configuration("n1", "n2", "n3", term=0)]
    entries += [log.events(marks=[Mark("m", position, 0)]) for position in range(1, 6)]
    storage.write([PartitionWrite(0, HardState(1, "n1", 3), None, entries)])
    storage.write([forced(storage.load(0), ["n1"], "test", history=77)])
    list(Scavenge(storage, 0, 7, 0).steps())
    gaps = [entry for entry in storage.entries(0, 1, 7, 1 << 20) if entry.kind == GAP]
    assert [(gap.first_index, gap.index) for gap in gaps] == [(2, 3), (4, 5)]


def test_every_history_fits_into_a_token():
    largest = stamped(2**42 - 1, HISTORY_MAX)
    assert (largest, unstamped(largest)) == (2**63 - 1, (2**42 - 1, HISTORY_MAX))


def test_an_append_result_that_a_program_rebuilds_keeps_its_history():
    result = AppendResult(3, stamped(17, HISTORY_MAX), 1, 1, (), False)
    rebuilt = AppendResult(*result)
    assert (rebuilt.history, rebuilt.token) == (HISTORY_MAX, result.token)
    assert result._replace(index=17).history == ORIGIN
