"""Gaps in replication: how a follower stores them, what a leader sends, and which are invalid (rule 43)."""

import pytest

from allsource.cluster.consensus.group import Group
from allsource.cluster.consensus.messages import Append, AppendReply, CommitNotice, GroupStatus
from allsource.cluster.consensus.validation import INDEX_MAX, MISSED_TERMS_MAX, ProtocolViolation
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.kinds import Kind
from allsource.cluster.protocol.message_codec import decode_messages, encode_message
from allsource.cluster.protocol.payload import batch_prefix, unpack
from allsource.storage.memory import MemoryStorage
from allsource.storage.model.deletion.deletions import mark_name
from allsource.storage.model.entry import GAP, Mark, NewAppend, make_gap
from allsource.storage.model.entry import Append as StoredAppend
from allsource.storage.model.errors import Corrupt
from allsource.storage.model.log import HardState, PartitionWrite
from allsource.storage.model.recovery.forced import forced
from tests.cluster.consensus.bench import Bench, entry
from tests.storage.logs import part
from tests.structs import replace


def gap(first, last, term):
    """The gap that stands for these entries of the bench's default log."""
    return make_gap(entry(last, term), first, first - 1)


def over_the_wire(message):
    (decoded,) = decode_messages(unpack(batch_prefix(Kind.MESSAGES, 1) + encode_message(message)))
    return decoded


class Replica(Bench):
    """A bench on real storage, which stores the commit index only if the group insists."""

    def __init__(self, terms=(), commit=1):
        super().__init__(terms)
        self.storage = MemoryStorage(partition_count=1)
        self.storage.write(
            [PartitionWrite(0, HardState(max(terms, default=0), "", commit), None, self.disk.log)]
        )
        self.restart()

    def restart(self):
        self.group = Group(self.storage.load(0), self.storage, self.node, self.now)

    def write(self):
        if write := self.group.take_write(with_commit=False):
            self.storage.write([write])

    def sync(self):
        self.write()
        self.group.persisted(self.group.log.last_term, self.group.log.last_index, self.now)

    def stored(self):
        return self.storage.entries(0, 2, INDEX_MAX, 1 << 20)

    def send_to(self, peer, index):
        """The append with which this leader continues a follower's log that ends at `index`."""
        self.refuse(peer, index, self.group.log.term_at(index))
        (message,) = [one for to, one in self.sent() if to == peer and isinstance(one, Append)]
        return over_the_wire(message)


# The follower's terms from index 2 on, the entry before the append, and what the follower then holds in
# place of the leader's gap 4..7 of term 2.
ARRIVALS = {
    "after the log": ([1, 1], (3, 1), [gap(4, 7, 2)]),
    "inside the log": ([1, 1, 2, 2], (3, 1), [entry(4, 2), entry(5, 2), gap(6, 7, 2)]),
    "before the append": ([1, 1, 2, 2], (5, 2), [entry(4, 2), entry(5, 2), gap(6, 7, 2)]),
    "before a stale append": ([1, 1, 2, 2], (4, 2), [entry(4, 2), entry(5, 2), gap(6, 7, 2)]),
    "all held": ([1, 1, 2, 2, 2, 2], (3, 1), [entry(index, 2) for index in range(4, 8)]),
    "over an older term": ([1, 1, 1, 1], (3, 1), [gap(4, 7, 2)]),
    "over a longer log": ([1] * 9, (3, 1), [gap(4, 7, 2)]),
    "over a newer term": ([1, 1, 3], (3, 1), [gap(4, 7, 2)]),
    "held in part, then over a newer term": ([1, 1, 2, 3, 3], (3, 1), [entry(4, 2), gap(5, 7, 2)]),
    "before the append, then over a newer term": ([1, 1, 2, 3], (4, 2), [entry(4, 2), gap(5, 7, 2)]),
}


@pytest.mark.parametrize("arrival", ARRIVALS)
def test_a_follower_keeps_what_it_holds_of_a_gap_and_stores_the_rest(arrival):
    terms, prev, held = ARRIVALS[arrival]
    follower = Replica(terms)
    message = Append(0, 4, *prev, 7, [gap(4, 7, 2), entry(8, 4)])
    for _ in range(2):  # a duplicate changes nothing
        follower.step("b", over_the_wire(message))
        follower.write()
        expected = [entry(2, 1), entry(3, 1), *held, entry(8, 4)]
        assert [one.record for one in follower.stored()] == [one.record for one in expected]
        assert follower.last_sent() == ("b", AppendReply(0, 4, True, 8, 0))
        assert [follower.group.log.term_at(index) for index in range(3, 9)] == [1, 2, 2, 2, 2, 4]
        assert (follower.group.commit, follower.group.log.next_position) == (7, 8)


def test_a_longer_gap_continues_the_one_that_a_follower_holds():
    follower = Replica([1])
    follower.append("b", 1, (2, 1), [gap(3, 5, 1)], commit=5)
    follower.append("b", 1, (3, 1), [gap(3, 9, 1)], commit=9)
    follower.write()
    assert [(one.first_index, one.index) for one in follower.stored()] == [(2, 2), (3, 5), (6, 9)]


def test_the_entry_after_a_gap_can_be_truncated():
    follower = Replica([1])
    follower.append("b", 1, (2, 1), [gap(3, 5, 1), entry(6, 1)], commit=5)
    follower.write()
    follower.restart()
    follower.append("c", 2, (5, 1), [entry(6, 2)], commit=5)
    follower.write()
    assert [(one.index, one.term) for one in follower.stored()] == [(2, 1), (5, 1), (6, 2)]


def test_a_gap_is_stored_with_a_commit_index_that_covers_it():
    follower = Replica([1])
    follower.append("b", 1, (2, 1), [gap(3, 5, 1), entry(6, 1)], commit=5)
    follower.write()
    assert follower.storage.load(0).hard.commit == 5


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("end", [1, 2, 3, 4, 5])
def test_a_replica_that_received_a_gap_passes_it_on_as_leader(end, restarts):
    leader, follower = Replica([1]), Replica([1] * (end - 1))
    leader.append("b", 1, (2, 1), [gap(3, 5, 1), entry(6, 1)], commit=5)
    leader.write()
    if restarts:
        leader.restart()
    leader.elect()
    follower.step("b", leader.send_to("c", end))
    while follower.group.log.last_index < leader.group.log.last_index:
        leader.step("c", follower.last_sent()[1])
        for peer, message in leader.sent():
            if peer == "c":
                follower.step("b", over_the_wire(message))
    follower.write()
    assert follower.storage.load(0).terms == leader.storage.load(0).terms
    assert follower.stored()[-1].record == leader.stored()[-1].record


def test_a_leader_does_not_send_from_its_cache_what_it_has_scavenged():
    leader = Replica([1])
    leader.elect()
    doomed = leader.group.propose([part("s", 2)], 5)
    record = part("$deletions/0", 1)
    moves = StoredAppend(record.append.parts, (Mark(mark_name("s"), 1, 0),))
    leader.group.propose([NewAppend(moves, record.data)], 6)
    leader.sync()
    leader.sent()
    leader.accept("b")
    leader.write()
    leader.storage.rewrite(0, [make_gap(doomed, doomed.index, doomed.first_position)], {})
    leader.accept("c", doomed.index - 1)
    (message,) = [over_the_wire(one) for peer, one in leader.sent() if peer == "c"]
    assert [one.kind for one in message.entries if one.index == doomed.index] == [GAP]


def test_a_follower_is_incomplete_until_it_has_what_the_sender_of_a_gap_had_committed():
    follower = Replica([1])
    follower.group.beat("b", GroupStatus(0, 1, "b", 1, 2, False), 0)
    follower.append("b", 1, (2, 1), [], commit=2)
    assert follower.group.is_complete(2)
    follower.append("b", 1, (2, 1), [gap(3, 5, 1)], commit=7)
    assert not follower.group.is_complete(5)
    follower.write()
    follower.restart()
    assert not follower.group.is_complete(5)
    follower.group.beat("b", GroupStatus(0, 1, "b", 7, 7, False), 0)
    follower.append("b", 1, (5, 1), [entry(6, 1), entry(7, 1)], commit=7)
    assert [follower.group.is_complete(commit) for commit in (6, 7)] == [False, True]


def test_the_commit_index_of_a_new_leader_does_not_make_a_follower_complete():
    follower = Replica([1])
    follower.append("b", 2, (2, 1), [gap(3, 5, 1), entry(6, 1), entry(7, 2)], commit=5)
    assert not follower.group.is_complete(5)
    follower.step("b", CommitNotice(0, 2, 7))
    assert follower.group.is_complete(7)


def test_a_forced_recovery_commits_the_gaps_of_its_log():
    survivor = Replica([1])
    survivor.append("b", 1, (2, 1), [gap(3, 5, 1)], commit=9)
    survivor.write()
    survivor.storage.write([forced(survivor.storage.load(0), ["a"], "a test")])
    survivor.restart()
    assert (survivor.group.commit, survivor.group.log.next_position) == (6, 5)


def test_a_forced_recovery_that_gave_up_part_of_a_gap_damages_the_replica():
    follower = Replica([1])
    follower.append("b", 1, (2, 1), [gap(3, 5, 1)], commit=5)
    follower.write()
    follower.restart()
    term = MISSED_TERMS_MAX + 2
    with pytest.raises(Corrupt):
        follower.append("c", term, (3, 1), [entry(4, term)], commit=4)
    assert follower.group.log.last_index == 5


# Sent in term 3 to a follower with entries 2 and 3 of term 1, and entry 4 and a gap 5..6 of term 2: the
# entry before the append, the entries, and the commit index.
INVALID = {
    "past the commit index": ((6, 2), [gap(7, 9, 2)], 8),
    "after a hole": ((6, 2), [gap(8, 9, 2)], 9),
    "ends before the append": ((6, 2), [gap(4, 6, 2)], 9),
    "overlaps the entry before it": ((6, 2), [entry(7, 2), gap(7, 9, 2)], 9),
    "is overlapped by the next entry": ((6, 2), [gap(7, 9, 2), entry(9, 2)], 9),
    "covers an entry of another term": ((6, 2), [gap(5, 9, 3)], 9),
    "has a term above the message's": ((6, 2), [gap(7, 9, 4)], 9),
    "has a term below the log's": ((6, 2), [gap(7, 9, 1)], 9),
    "replaces committed entries": ((1, 0), [gap(2, 9, 2)], 9),
    "replaces the end of a gap": ((4, 2), [gap(5, 9, 3)], 9),
    "an entry inside a gap": ((4, 2), [entry(5, 3)], 1),
    "skips positions": ((6, 2), [make_gap(entry(9, 2), 7, 7)], 9),
    "repeats positions": ((6, 2), [make_gap(entry(9, 2), 7, 5)], 9),
    "begins after the positions that it covers": ((6, 2), [make_gap(entry(9, 2), 4, 7)], 9),
    "ends before the positions that it covers": ((6, 2), [make_gap(entry(9, 2, 3), 4, 3)], 9),
    "goes back in time": ((6, 2), [replace(gap(7, 9, 2), timestamp_us=1)], 9),
    "has no end": ((6, 2), [make_gap(replace(entry(7, 2), index=INDEX_MAX + 1), 7, 6)], INDEX_MAX + 1),
    "leaves no room for the next entry": (
        (6, 2),
        [make_gap(replace(entry(7, 2), index=INDEX_MAX), 7, 6), replace(entry(8, 2), index=INDEX_MAX + 1)],
        INDEX_MAX,
    ),
}


@pytest.mark.parametrize("invalid", INVALID)
def test_an_invalid_gap_is_a_protocol_violation_and_changes_no_entry(invalid):
    follower = Replica([1, 1, 2])
    follower.append("b", 2, (4, 2), [gap(5, 6, 2)], commit=6)
    follower.write()
    follower.restart()
    prev, entries, commit = INVALID[invalid]
    with pytest.raises(ProtocolViolation):
        follower.append("c", 3, prev, entries, commit=commit)
    assert (follower.group.log.last_index, follower.group.commit) == (6, 6)
    follower.append("c", 3, (6, 2), [entry(7, 3)], commit=7)
    assert follower.group.commit == 7


@pytest.mark.parametrize(
    "entries",
    [
        [gap(8, 9, 2)],
        [gap(4, 6, 2)],
        [gap(7, 9, 2), entry(8, 2)],
        [gap(7, 9, 2), entry(11, 2)],
        [make_gap(entry(7, 2), 0, 6)],
        [make_gap(entry(7, 2), 8, 6)],
        [make_gap(replace(entry(9, 2), partition=1), 7, 6)],
    ],
)
def test_the_codec_rejects_a_gap_in_the_wrong_place(entries):
    with pytest.raises(ProtocolError):
        over_the_wire(Append(0, 2, 6, 2, 20, entries))


def test_the_codec_rejects_every_damaged_byte_of_a_gap():
    record = gap(7, 9, 2).record
    flipped = [record[:at] + bytes([record[at] ^ 1]) + record[at + 1 :] for at in range(len(record))]
    for damaged in (*flipped, *(record[:end] for end in range(len(record))), record + b"\0"):
        with pytest.raises(ProtocolError):
            over_the_wire(Append(0, 2, 6, 2, 20, [], [damaged]))
