"""A batch with an id is cut into few parts, whose anchors find each of its ids."""

from itertools import pairwise

import pytest

from allsource import EventBatch
from allsource.storage.model.id_runs import anchors_of, is_later_in_run, known_ids, starts_of_parts
from allsource.storage.model.queries import append_request

BLOCK = 256
BATCH = EventBatch("Tested", [b"1"] * (8 * BLOCK), id=bytes(range(16)))


def request_of(events):
    return append_request("events", [("s", events, "any")], compress=False, allows_runs=True)


@pytest.mark.parametrize("blocks", [1, 8])
def test_a_batch_with_an_id_takes_few_parts(blocks):
    request = request_of(BATCH[: blocks * BLOCK])
    assert (request.has_runs, len(request.parts)) == (True, 2 * blocks)


@pytest.mark.parametrize("events", [BATCH[:40:2], BATCH[40:0:-1], BATCH.with_new_ids(), list(BATCH[:40])])
def test_other_events_have_no_runs(events):
    assert not request_of(events).has_runs


def test_the_anchors_of_an_id_find_its_run_in_any_slice():
    for start in range(BLOCK + 2):
        ids = BATCH.ids[start : BLOCK + 20]
        for first, end in pairwise([*starts_of_parts(ids), len(ids)]):
            assert known_ids(ids[first], end - first) == ids[first:end]
            for later in ids[first + 1 : end]:
                assert ids[first] in anchors_of(later)
                assert is_later_in_run(ids[first], end - first, later)
            assert end == len(ids) or not is_later_in_run(ids[first], end - first, ids[end])
