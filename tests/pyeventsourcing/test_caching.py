"""The library's aggregate cache, when an aggregate's events are removed."""

from contextlib import closing

import pytest
from eventsourcing.application import AggregateNotFoundError, Repository
from eventsourcing.utils import Environment

from allsource.eventsourcing import AllsourceFactory, StaleAggregateError
from allsource.eventsourcing.library import HAS_METADATA, ProgrammingError
from tests.pyeventsourcing.events import stored

A = "{Bank}/a"


class Unmapped:
    """A mapper that leaves stored events as they are."""

    def to_domain_event(self, event):
        return event


class Bank:
    """An application whose aggregates are the lists of their events' states."""

    def __init__(self, factory):
        self._factory = factory
        self._recorder = factory.application_recorder()
        self.repository = Repository(factory.event_store(Unmapped(), self._recorder), cache_maxsize=10)

    def create(self, *states):
        self.save(1, *states)

    def save(self, first, *states):
        self._recorder.insert_events(
            [stored("a", at, state=state) for at, state in enumerate(states, first)]
        )

    def remove(self, operation, *arguments):
        self._factory.repository.call(lambda events: getattr(events, operation)(A, *arguments))

    def load(self):
        return self.repository.get("a", **{"projector" if HAS_METADATA else "projector_func": States.fold})


class States(list):
    id = "a"

    @property
    def version(self):
        return len(self)

    @staticmethod
    def fold(aggregate, events):
        aggregate = States() if aggregate is None else aggregate
        aggregate += [event.state for event in events]
        return aggregate or None


@pytest.fixture
def bank():
    settings = {"ALLSOURCE_URL": "memory://", "AGGREGATE_CACHE_MAXSIZE": "10"}
    with closing(AllsourceFactory(Environment("Bank", settings))) as factory:
        bank = Bank(factory)
        bank.create(b"1", b"2")
        assert bank.load() == [b"1", b"2"]
        yield bank


def test_a_deleted_aggregate_is_not_served_and_its_successor_is_after_an_eviction(bank):
    bank.remove("delete")
    with pytest.raises(AggregateNotFoundError):
        bank.load()
    bank.create(b"7", b"8", b"9")
    with pytest.raises(StaleAggregateError):
        bank.load()
    bank.repository.cache.get("a", evict=True)
    assert bank.load() == [b"7", b"8", b"9"]
    bank.save(4, b"10")
    assert bank.load() == [b"7", b"8", b"9", b"10"]


@pytest.mark.parametrize("removal", [("truncate", 2), ("erase", [1])])
def test_removed_data_is_not_served(bank, removal):
    bank.remove(*removal)
    with pytest.raises(ProgrammingError):
        bank.load()


def test_other_reads_of_a_truncated_stream_are_not_checked(bank):
    bank.remove("truncate", 2)
    events = bank.repository.event_store.get(originator_id="a", gt=1, lte=None, desc=False, limit=None)
    assert [event.state for event in events] == [b"2"]
