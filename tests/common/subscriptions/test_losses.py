"""`Losses` reads few deletion records, and reports a loss whenever it cannot rule one out."""

import pytest

from allsource.common.subscriptions.losses import Losses
from allsource.storage.model.deletion.deletions import DeletionState, truncation
from allsource.storage.model.errors import AccessDenied, HistoryChanged, NotFound
from allsource.storage.model.events import JSON, Event
from allsource.storage.model.history import CONTINUED, FOUNDED, Fork
from allsource.storage.model.partition import deletions_stream
from allsource.storage.model.stream_names.snapshots import stream_of_snapshots

SNAPSHOTS = stream_of_snapshots("a", "State", is_scoped=False)


class Records:
    """A deletion stream, in which the record of version `n` has the position `10 * n`."""

    def __init__(self, *streams):
        self.streams = list(streams)
        self.reads = 0
        self.after_read = lambda: None

    async def __call__(self, version, limit, history):
        self.reads += 1
        versions = range(version or len(self.streams), 0, -1)[:limit]
        page = [record(each, self.streams[each - 1]) for each in versions if self.streams[each - 1]]
        self.after_read()
        return page, versions[-1] - 1


def record(version, stream):
    content = truncation(stream, 2).encode(), DeletionState(2).encode()
    return Event(deletions_stream(0, 1), version, 0, 10 * version, 1, bytes(16), "T", *content, JSON)


async def test_only_a_later_record_of_a_selected_stream_is_a_loss():
    records = Records("a", "b", SNAPSHOTS)
    losses = Losses(records, "")
    answers = [await losses.are_possible(first, ()) for first in (21, 19, 1, 21)]
    assert answers == [False, True, True, False]
    assert not await Losses(records, "a").are_possible(11, ())
    records.streams += ["c", *[SNAPSHOTS] * 100]
    assert await losses.are_possible(21, ())


async def test_known_records_are_not_read_again():
    records = Records(*[SNAPSHOTS] * 3000, "a", *[SNAPSHOTS] * 3000)
    losses = Losses(records, "")
    assert await losses.are_possible(1, ())
    records.reads = 0
    assert await losses.are_possible(30_000, ())
    assert records.reads == 0
    assert not await losses.are_possible(30_011, ())
    assert records.reads == 1


async def test_a_record_that_is_replaced_between_two_pages_is_not_missed():
    records = Records("a", *[SNAPSHOTS] * 30)

    def replace():
        records.streams = [None, *[SNAPSHOTS] * 30, "a"]

    records.after_read = replace
    assert await Losses(records, "").are_possible(1, ())


async def test_a_gap_from_before_a_fork_that_may_lack_records_counts_as_a_loss():
    losses, lineage = Losses(Records(SNAPSHOTS), ""), [Fork(0, 7, FOUNDED), Fork(5, 8, CONTINUED)]
    assert not await losses.are_possible(1, lineage[:1])
    assert await losses.are_possible(5, lineage)
    assert not await losses.are_possible(6, lineage)
    complete = Fork(9, 9, CONTINUED, is_complete=True)
    assert not await losses.are_possible(6, [*lineage, complete])
    assert await losses.are_possible(5, [*lineage, complete])


@pytest.mark.parametrize("error", [AccessDenied, HistoryChanged, NotFound])
async def test_without_records_a_gap_counts_as_a_loss(error):
    async def read(version, limit, history):
        raise error("no records")

    assert await Losses(read, "").are_possible(1, ())
