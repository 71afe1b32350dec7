"""Dynamic consistency boundaries: the library's own tests of a recorder, unmodified, and what they omit."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from threading import Event
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch
from uuid import uuid4

import pytest
from eventsourcing.dcb import api, tests

from allsource import EventStreamRepository
from allsource.eventsourcing import AllsourceDCBRecorder
from allsource.eventsourcing.library import HAS_METADATA, IntegrityError, ProgrammingError
from allsource.eventsourcing.sharing import Lease
from allsource.storage.model.labels import LABELS_MAX
from tests.pyeventsourcing import stores

pytestmark = pytest.mark.long


dcb = SimpleNamespace(
    **{name[3:]: value for name, value in (vars(api) | vars(tests)).items() if name[:3].lower() == "dcb"}
)
"""The library's classes without their prefix, which version 10 spells differently."""


class LongWait(Event):
    """Extends the one second in which the library's test expects a subscription's event."""

    def wait(self, timeout: float | None = None) -> bool:
        return super().wait(stores.TIMEOUT_S if timeout == 1 else timeout)


class Recorder:
    lease: Any
    name: str

    def test_append_read(self) -> None:
        self._test_append_read(AllsourceDCBRecorder(self.lease(), self.name))

    def test_append_subscribe(self) -> None:
        with patch.object(tests, "threading", SimpleNamespace(Event=LongWait)):
            self._test_append_subscribe(AllsourceDCBRecorder(self.lease(), self.name))


class TestRecorderInMemory(Recorder, stores.InMemory, dcb.RecorderTestCase): ...


class TestRecorderInRocksDB(Recorder, stores.InRocksDB, dcb.RecorderTestCase): ...


class TestRecorderInCluster(Recorder, stores.InCluster, dcb.RecorderTestCase): ...


@pytest.mark.postgres
class TestRecorderInPostgres(Recorder, stores.StoreMixin, dcb.RecorderTestCase):
    @pytest.fixture(autouse=True)
    def schema(self, postgres_url: str) -> None:
        self.url = postgres_url

    def address(self) -> str:
        return self.url


@pytest.fixture
def recorder() -> Iterator[AllsourceDCBRecorder]:
    lease = Lease("memory://")
    yield AllsourceDCBRecorder(lease, f"School-{uuid4()}")
    lease.close()


def event(event_type: str, *tags: str) -> Any:
    more = {"uuid": uuid4(), "metadata": {"uuid": "the application's"}} if HAS_METADATA else {}
    return dcb.Event(type=event_type, data=b"\xff", tags=list(tags), **more)


def query(*tags: str, types: tuple[str, ...] = ()) -> Any:
    return dcb.Query([dcb.QueryItem(types=list(types), tags=list(tags))])


def test_a_subscription_gets_what_a_read_of_its_query_gets(recorder: AllsourceDCBRecorder) -> None:
    events = [event("A", "x"), event("B", "x"), event("A"), event("A", "y", "x")]
    recorder.append(events)
    for wanted, positions in [
        (query("x", types=("A",)), [1, 4]),
        (query("x"), [1, 2, 4]),
        (None, [1, 2, 3, 4]),
    ]:
        read = list(recorder.read(wanted))
        assert [(one.position, one.event) for one in read] == [(n, events[n - 1]) for n in positions]
        with recorder.subscribe(wanted) as subscription:
            assert [next(subscription) for _ in positions] == read
        assert list(subscription) == []


def test_one_of_several_threads_takes_a_name(recorder: AllsourceDCBRecorder) -> None:
    condition = dcb.AppendCondition(query("name:ada"))
    with ThreadPoolExecutor(8) as threads:
        attempts = [threads.submit(recorder.append, [event("A", "name:ada")], condition) for _ in range(8)]
    assert sum(isinstance(attempt.exception(), IntegrityError) for attempt in attempts) == 7
    assert recorder.head() == 1


def test_erased_events_are_not_read_and_fail_no_condition(recorder: AllsourceDCBRecorder) -> None:
    async def erase(store: EventStreamRepository) -> None:
        (first,) = await store.read_tag(recorder.sequences.tag)
        await store.erase(first.stream)

    recorder.append([event("A", "name:ada")])
    recorder.repository.call(erase)
    response = recorder.read()
    assert (list(response), response.head) == ([], 1)
    assert recorder.append([event("A", "name:ada")], dcb.AppendCondition(query("name:ada"))) == 2


def test_a_position_that_a_restore_has_lost_is_rejected(tmp_path: Path) -> None:
    original, copy = (
        AllsourceDCBRecorder(Lease(f"rocksdb://{tmp_path}/{name}"), "School")
        for name in ("a", "b?restore=true")
    )
    with closing(original.repository), closing(copy.repository):
        kept = original.append([event("Kept")])
        original.repository.call(lambda store: store.checkpoint(tmp_path / "b"))
        lost = original.append([event("Lost")])
        new = copy.append([event("New", "x")], dcb.AppendCondition(after=kept))
        assert [one.position for one in copy.read()] == [kept, new]
        with pytest.raises(ProgrammingError):
            copy.append([event("Next")], dcb.AppendCondition(query("x"), after=lost))
        assert copy.append([event("Next")], dcb.AppendCondition(query("x"), after=new)) == new + 1


def test_what_can_never_be_stored_is_a_programming_error(recorder: AllsourceDCBRecorder) -> None:
    for events in ([], [event("A", "")], [event("A", *map(str, range(LABELS_MAX + 1)))]):
        with pytest.raises(ProgrammingError):
            recorder.append(events)
    for call in (recorder.read, recorder.subscribe):
        with pytest.raises(ProgrammingError):
            call(query(""))
    assert recorder.head() is None
