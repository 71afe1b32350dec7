"""The judges of deletions find each fault that they are meant to find."""

from random import Random

import pytest

from allsource.storage.model.events import Event
from tests.torture.deletions import Deleter, judge_deletions, judge_files, judge_returned


def logs_of(*events):
    blank = dict.fromkeys(Event._fields, 0)
    return {
        0: [Event(**{**blank, "stream": "s", "version": version, "data": data}) for version, data in events]
    }


@pytest.mark.parametrize(
    ("events", "faults"),
    [
        ([(2, b""), (3, b"c")], 0),
        ([(1, b"a"), (2, b""), (3, b"c")], 1),
        ([(2, b"b"), (3, b"c")], 1),
        ([(3, b"c")], 1),
        ([(1, b""), (2, b"c")], 1),
    ],
)
def test_a_stream_holds_exactly_its_live_events(events, faults):
    deleter = Deleter(None, "s", Random(0), float)
    deleter.live = {2: b"", 3: b"c"}
    assert len(list(judge_deletions([deleter], logs_of(*events)))) == faults


def test_a_removed_event_must_not_return():
    assert not list(judge_returned([b"a"], logs_of((2, b"b"))))
    assert len(list(judge_returned([b"a"], logs_of((1, b"a"), (2, b"b"))))) == 1


@pytest.mark.parametrize(("content", "faults"), [(b"..live..", 0), (b"live, removed", 1), (b"", 1)])
def test_files_hold_live_markers_and_no_removed_ones(tmp_path, content, faults):
    (file := tmp_path / "1.sst").write_bytes(content)
    assert len(list(judge_files({b"removed": 1.0}, [b"live"], [tmp_path / "gone", file]))) == faults
