"""Pruning through the index of marks leaves the same log as pruning that reads the entries."""

from random import Random

import pytest

from allsource.storage.memory import MemoryStorage
from allsource.storage.model.appends.append import AppendRequest
from allsource.storage.model.cleanup import scavenge
from allsource.storage.model.entry import Mark
from allsource.storage.model.log import PartitionWrite
from tests.seeds import draw_seed
from tests.storage.contract import PARTITIONS, P
from tests.storage.scavenge_contract import NEVER, Writer
from tests.storage.timer_log_contract import TimerWriter


@pytest.fixture(autouse=True)
def _short_stretches(monkeypatch):
    monkeypatch.setattr(scavenge, "STRETCH_MIN", 1)
    monkeypatch.setattr(scavenge, "_NAMES_AT_ONCE", 2)


def pruned(storage, until_us):
    last = storage.load(P).last_index
    while True:
        run = scavenge.Scavenge(storage, P, last, NEVER, until_us, prune_entries_max=20, is_thorough=True)
        list(run.steps())
        if not run.has_more:
            return run.progress, [entry.record for entry in storage.entries(P, 1, last, 1 << 30)]


@pytest.mark.parametrize("indexes_max", [3, 1000])
@pytest.mark.parametrize("writer_type", [Writer, TimerWriter])
def test_both_ways_leave_the_same_log(monkeypatch, writer_type, indexes_max):
    monkeypatch.setattr(scavenge, "_INDEXES_MAX", indexes_max)
    seed = draw_seed()
    random = Random(seed)
    writer = writer_type(MemoryStorage(partition_count=PARTITIONS), seed)
    copy = MemoryStorage(partition_count=PARTITIONS)
    for _ in range(100):
        writer.act()
        if writer_type is TimerWriter:
            continue
        marks = [Mark(random.choice("!mxy"), writer.last + at, 0) for at in range(random.randint(1, 3))]
        writer.write(*[AppendRequest((), marks=(mark,), partition=P) for mark in marks])
    copy.write([PartitionWrite(P, writer.storage.load(P).hard, None, writer.entries())])
    for until_us in (random.randint(writer.last // 3, writer.last - 1), writer.last):
        with monkeypatch.context() as patch:
            patch.setattr(scavenge, "MARKS_MAX", 0)
            expected = pruned(copy, until_us)
        assert pruned(writer.storage, until_us) == expected
