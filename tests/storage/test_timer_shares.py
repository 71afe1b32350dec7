"""A partition's queue of timers, read by namespace."""

from itertools import count, islice
from unittest import mock

import pytest

from allsource.storage.memory import MemoryStorage
from allsource.storage.model.partition import partition_of
from allsource.storage.model.stream_names.namespaces import Namespace, Namespaces
from allsource.storage.reading import timers as reading
from allsource.storage.reading.timer_shares import Owners, SharedQueue
from tests.storage.contract import PARTITIONS, P
from tests.storage.timer_log_contract import LIMITS, TimerWriter

TEAMS = Namespaces([Namespace("iot", ("iot-",)), Namespace("pay", ("pay-",))])
INSTANT_US = 1_000_000


def streams_of(prefix, how_many):
    names = (f"{prefix}{number}" for number in count())
    return list(islice((name for name in names if partition_of(name, PARTITIONS) == P), how_many))


def pages_of(writer, queue):
    after = None
    while after != "":
        page = queue.page(writer.last, writer.now_us, after or "")
        yield page
        after = page.next_after


def due_in(writer, queue):
    return [each for page in pages_of(writer, queue) for each in page.due]


def lookups_to_find_a_timer_behind(backlog):
    writer, owners = TimerWriter(MemoryStorage(partition_count=PARTITIONS)), Owners(TEAMS)
    log, [own] = writer.storage, streams_of("pay-", 1)
    assert writer.write(*[writer.setting(each, "t", INSTANT_US) for each in streams_of("iot-", backlog)])
    assert writer.write(writer.setting(own, "t", INSTANT_US + 1))
    after = ""
    while after := owners.look_ahead(log, P, writer.last, writer.now_us, after):
        pass
    writer.now_us, shared = 2 * INSTANT_US, SharedQueue(log, P, owners)
    with mock.patch.object(log, "mark", wraps=log.mark) as lookups:
        assert due_in(writer, shared.main) == []
        assert [each.timers.stream for each in due_in(writer, shared.shares["pay"])] == [own]
    assert len(due_in(writer, shared.shares["iot"])) == backlog
    return lookups.call_count


def test_finding_a_timer_takes_no_lookup_for_the_backlog_of_another_namespace():
    assert lookups_to_find_a_timer_behind(100) == lookups_to_find_a_timer_behind(1200)


class Leader:
    """Fires as a node does, one page at a time."""

    def __init__(self, writer, owners):
        self.writer, self.shared = writer, SharedQueue(writer.storage, P, owners)
        self.rounds, self.were_due = {}, set()

    def take_turn(self, share):
        """Returns whether the share's round has ended."""
        writer, shared = self.writer, self.shared
        queue = shared.main if share is None else shared.shares[share]
        if (page := next(self.rounds.setdefault(share, pages_of(writer, queue)), None)) is None:
            del self.rounds[share]
            if share is not None and share not in self.were_due:
                shared.close(share)
            self.were_due.discard(share)
            return True
        for due in page.due:
            assert shared.owners.of_stream(due.timers.stream) == share
            self.were_due.add(share)
            firing = due.firing(writer.now_us, LIMITS)
            assert writer.write(firing)
            for timer in due.timers.pending[: len(firing.parts)]:
                del writer.pending[due.timers.stream, timer.name]
        if start := queue.with_start(page).new_start:
            assert writer.write(start)
        return False


@pytest.mark.parametrize("seed", range(12))
def test_no_timer_is_lost_however_the_shares_take_turns(seed, monkeypatch):
    monkeypatch.setattr(reading, "STALE_MAX", 2)
    monkeypatch.setattr(reading, "MARKS_AT_ONCE", 2)
    writer = TimerWriter(MemoryStorage(partition_count=PARTITIONS), seed)
    random, owners = writer.random, Owners(TEAMS)
    streams = [stream for prefix in ("iot-", "pay-", "other-") for stream in streams_of(prefix, 4)]
    leader = Leader(writer, owners)

    assert writer.write(writer.setting(streams[0], "a", 0))
    for step in range(1, 601):
        stream, name, draw = random.choice(streams), random.choice("ab"), random.random()
        if draw < 0.25:
            assert writer.write(
                writer.setting(stream, name, max(0, writer.now_us + random.randint(-9, 20)))
            )
        elif draw < 0.3:
            writer.cancel(stream, name)
        elif draw < 0.35:
            writer.now_us += 10
        elif draw < 0.37:  # a failover
            leader = Leader(writer, owners)
        else:
            leader.take_turn(random.choice([None, *leader.shared.shares]))
        if step % 100 == 0:
            now_us = writer.now_us
            for _ in range(4):  # to end the open rounds, and to close and open each share
                for share in (None, *leader.shared.shares):
                    while not leader.take_turn(share):
                        pass
            assert [key for key, due_us in writer.pending.items() if due_us <= now_us] == []
