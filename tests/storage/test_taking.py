"""The search for the types of a deletion's events covers them all, and decodes few of the entries."""

from random import Random

import pytest

from allsource.storage.memory import MemoryStorage
from allsource.storage.model.deletion.deletions import DeletionState
from allsource.storage.model.deletion.taken import UNKNOWN
from allsource.storage.model.events import NewEvent
from allsource.storage.model.log import HardState, PartitionWrite
from allsource.storage.reading import taking
from allsource.storage.reading.taking import TakingScan
from tests.seeds import draw_seed
from tests.storage.model.pure_log import PureLog, request

APPENDS = 100


def store_with(random, others):
    """The stream "a", of which each append shares its entry with those of other streams."""
    log, store = PureLog(0), MemoryStorage(partition_count=1)
    for _ in range(APPENDS):
        types = random.choice(["X", "X", "Y", "XY", "YXY"])
        requests = [request((f"a{n}", [NewEvent.json("Z", 1)])) for n in range(others)]
        own = request(("a", [NewEvent.json(each, 1) for each in types]))
        requests.insert(random.randint(0, others), own._replace(labels=(("l",),)) if types == "Y" else own)
        log.turn(*requests)
    store.write([PartitionWrite(0, HardState(1, "", APPENDS), None, log.entries)])
    return store, [event for entry in log.entries for event in entry.events("a")]


@pytest.mark.parametrize("others", [0, 60])
def test_the_summaries_are_those_of_the_events(others, monkeypatch):
    random = Random(draw_seed())
    store, events = store_with(random, others)
    first, last, erased = random.randint(1, 9), len(events) - random.randint(0, 9), random.randint(20, 99)
    decoded, entries_at = [], store.entries_at
    monkeypatch.setattr(
        MemoryStorage, "entries_at", lambda _, *given: decoded.append(1) or entries_at(*given)
    )

    scan, steps = TakingScan(store, 0, "a", DeletionState(first, erased=((erased, erased + 1),))), 1
    while (found := scan.until(last, may_pause=True)) is None:
        steps += 1

    expected = {}
    for event in events[first - 1 : last]:
        expected.setdefault((event.type, event.version in (erased, erased + 1)), []).append(event.position)
    assert {(each.type, each.erased) for each in found} == expected.keys()
    for each in found:
        positions, slack = expected[each.type, each.erased], others and others + 2  # the rest of an entry
        assert 0 <= positions[0] - each.first <= slack
        assert 0 <= each.last - positions[-1] <= slack
    assert {each.type for each in found if each.labelled_in and not each.erased} == {"Y"}
    assert steps > 1
    assert not others or len(decoded) < APPENDS / 2


def test_the_types_after_the_last_step_are_unknown(monkeypatch):
    monkeypatch.setattr(taking, "STEPS_MAX", 1)
    store, events = store_with(Random(draw_seed()), 0)
    scan = TakingScan(store, 0, "a", DeletionState())
    assert scan.until(len(events), may_pause=True) is None
    assert {each.type for each in scan.until(len(events), may_pause=True)} == {"X", "Y", UNKNOWN}
