"""The judge of restores finds each fault that it is meant to find."""

import pytest

from allsource.cli.drill.checks import judge
from allsource.cli.drill.history import ACKNOWLEDGED, Acknowledgement, Attempt, History, Written
from allsource.storage.model.events import Event
from tests.torture.restores import Backup, judge_restore, surviving


def backup(began):
    """Six appends in turn to partitions 0 and 1, the n-th from second n to n + 0.5."""
    history, logs = History(), {0: [], 1: []}
    for number in range(6):
        partition, place = number % 2, number // 2 + 1
        written = Written(f"s{partition}", bytes([number]) * 16, b"")
        places = (Acknowledgement(place, place),)
        history.add(Attempt("w", partition, None, (written,), number, number + 0.5, ACKNOWLEDGED, places))
        fields = {**dict.fromkeys(Event._fields, 0), **written._asdict()}
        logs[partition].append(Event(**{**fields, "partition": partition, **places[0]._asdict()}))
    return Backup(began, history, logs)


def first(old, *lengths):
    return {partition: old.logs[partition][:length] for partition, length in enumerate(lengths)}


@pytest.mark.parametrize(
    ("began", "lengths", "kinds"),
    [(3, (2, 1), []), (3, (3, 3), []), (4, (2, 1), ["missing"]), (1, (3, 1), ["no_cut"])],
)
def test_a_restore_must_keep_a_cut_with_all_earlier_acknowledged_appends(began, lengths, kinds):
    old = backup(began)
    assert [fault.kind for fault in judge_restore(old, first(old, *lengths))] == kinds


def test_a_changed_event_is_found():
    old = backup(1)
    restored = first(old, 1, 1)
    restored[1] = [restored[1][0]._replace(data=b"other")]
    assert [fault.kind for fault in judge_restore(old, restored)] == ["differ"]


def test_the_next_cluster_must_keep_the_cut_and_nothing_after_it():
    old = backup(3)
    history = History(list(surviving(old, first(old, 2, 1))))
    assert judge(history, first(old, 2, 1)) == []
    assert [fault.kind for fault in judge(history, first(old, 1, 1))] == ["missing"]
    assert [fault.kind for fault in judge(history, first(old, 2, 2))] == ["resurrected"]
