"""The checkers accept a correct history with a deletion, and reject it with one error introduced."""

import pytest

from allsource.storage.model.appends.append import deletion_request
from allsource.storage.model.chunks import pack_chunks, unpack_chunks
from allsource.storage.model.deletion.deletions import Deletion, DeletionState, mark_name
from allsource.storage.model.entry import EVENTS, Mark, make_entry, make_gap
from allsource.storage.model.events import JSON
from allsource.storage.model.expected import ANY
from allsource.storage.model.reads.subscriptions import EventSource, Selection
from tests.simulation.checkers import judge
from tests.simulation.disk import chunks_of
from tests.simulation.evidence import Evidence
from tests.simulation.history import (
    LOCAL,
    OK,
    REJECTED,
    AppendOperation,
    Conflict,
    Denied,
    Followed,
    History,
    Intent,
    Placed,
    ReadOperation,
    Skipped,
)
from tests.storage.logs import new_append

A, B, C, R, X = (bytes([n]) * 16 for n in range(1, 6))
TRUNCATION = Deletion("truncate", "s", before=3)


def entry(index, append):
    return make_entry(
        partition=0,
        index=index,
        term=1,
        kind=EVENTS,
        first_position=index,
        timestamp_us=0,
        appends=[append],
    )


def record(state):
    ((stream, _, chunks),) = deletion_request(TRUNCATION, R, 1).parts
    stored = pack_chunks([(*unpack_chunks(chunks)[0][:3], state.encode(), JSON)], compress=False)
    return entry(4, new_append((stream, 1, 0, stored), marks=[Mark(mark_name("s"), 1, 0)]))


class Run:
    """A, B and C are appended to `s` (times 10-35), which is truncated before C (40-45). Then a client and
    a subscriber read it, and an append is rejected. One replica has a gap in place of B."""

    def __init__(self):
        self.log = [
            entry(n, new_append(("s", n, 0, chunks_of([one])))) for n, one in enumerate((A, B, C), 1)
        ]
        self.log.append(record(DeletionState(3)))
        self.appends = [
            AppendOperation(
                1, 0, (Intent("s", n - 1, (one,)),), 10 * n, 10 * n + 5, OK, Placed(n, 1, n, (n,))
            )
            for n, one in enumerate((A, B, C), 1)
        ]
        intent = Intent(self.log[3].parts[0].stream, ANY, (R,))
        self.appends.append(
            AppendOperation(1, 0, (intent,), 40, 45, OK, Placed(4, 1, 4, (1,)), deletion=TRUNCATION)
        )
        self.rejected = AppendOperation(
            1, 0, (Intent("s", 1, (X,)),), 50, 55, REJECTED, None, Conflict("s", 1, 3)
        )
        self.read = ReadOperation(2, 0, "s", 50, 55, OK, (None, None, C), (0, 0, 0))
        self.followed = Followed(
            3,
            EventSource("stream", 0, "s"),
            Selection(stream="s"),
            4,
            [(3, C)],
            [Skipped(at_us=50, first=1, next=4, deleted=2)],
        )
        self.replica = [self.log[0], make_gap(self.log[1], 2, 2), *self.log[2:]]

    def checkers(self):
        history = History([*self.appends, self.rejected], [self.read], [], [self.followed])
        evidence = Evidence(history, {0: self.log}, {("n2", 0): self.replica})
        return {complaint.partition(":")[0] for complaint in judge(evidence)}


def test_a_correct_history_passes_and_a_local_read_may_precede_the_deletion():
    run = Run()
    assert run.checkers() == set()
    run.read.ids, run.read.kind = (A, B, C), LOCAL
    assert run.checkers() == set()


@pytest.mark.parametrize(
    ("what", "changes", "checker"),
    [
        ("read", {"ids": (None, B, C)}, "removals"),
        ("read", {"ids": (None, None, None)}, "removals"),
        ("read", {"invoked": 36, "returned": 39}, "removals"),
        ("read", {"ids": (A, B, C), "kind": LOCAL, "token": 4}, "removals"),
        ("read", {"blank": (3,)}, "removals"),
        ("read", {"ids": (), "numbers": (), "gone": "not_found"}, "removals"),
        ("read", {"ids": (None, None), "numbers": (0, 0)}, "reads"),
        ("rejected", {"conflict": Denied("s", "stream_deleted")}, "removals"),
        ("rejected", {"conflict": Conflict("s", 1, 0)}, "expected_versions"),
        ("followed", {"skipped": []}, "spans"),
        ("followed", {"skipped": [Skipped(at_us=50, first=1, next=4, deleted=1)]}, "spans"),
        ("followed", {"skipped": [Skipped(at_us=39, first=1, next=4, deleted=2)]}, "spans"),
        ("followed", {"skipped": [Skipped(at_us=50, first=1, next=4, deleted=3)], "events": []}, "spans"),
    ],
)
def test_a_wrong_response_is_detected(what, changes, checker):
    run = Run()
    for name, value in changes.items():
        setattr(getattr(run, what), name, value)
    assert run.checkers() == {checker}


def test_a_gap_over_a_live_event_is_detected():
    run = Run()
    run.replica[1:3] = [make_gap(run.log[2], 2, 2)] * 2
    assert run.checkers() == {"gapless"}


def test_a_record_with_another_state_than_its_command_leaves_is_detected():
    run = Run()
    run.log[3] = run.replica[3] = record(DeletionState(2))
    assert run.checkers() == {"removals"}
