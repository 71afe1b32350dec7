"""Where a forced log's new history starts, and how cursors carry histories."""

from __future__ import annotations

import pytest

from allsource.storage.memory import MemoryStorage
from allsource.storage.model.forced import forced
from allsource.storage.model.history import HISTORY_MAX, Fork, common_end, stamped, unstamped
from allsource.storage.model.log import HardState, PartitionWrite, forks_in
from allsource.storage.model.subscriptions import Track, read_cursor_and_lineages, write_cursor
from tests.storage.logs import LogModel

TRACK = Track("partition", 3)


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


def test_a_cursor_before_every_fork_has_the_text_of_the_released_versions():
    assert write_cursor({TRACK: 11}, {TRACK: (Fork(10, 7),)}) == write_cursor({TRACK: 11}) == "lAEBAws"
    text = write_cursor({TRACK: 12}, {TRACK: (Fork(10, 7),)})
    assert read_cursor_and_lineages(text, [TRACK]) == ({TRACK: 12}, {TRACK: (Fork(0, 7),)})


def test_every_history_fits_into_a_token():
    largest = stamped(2**42 - 1, HISTORY_MAX)
    assert (largest, unstamped(largest)) == (2**63 - 1, (2**42 - 1, HISTORY_MAX))
