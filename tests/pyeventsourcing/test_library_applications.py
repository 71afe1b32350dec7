"""The library's own test classes for factories, applications and projections, unmodified."""

import os
from typing import Any
from unittest.mock import patch

import pytest
from eventsourcing.persistence import StoredEvent, Tracking, TrackingRecorder
from eventsourcing.projection import BaseProjectionRunner
from eventsourcing.tests import application, persistence, projection
from eventsourcing.utils import Environment

from allsource.eventsourcing import (
    AllsourceAggregateRecorder,
    AllsourceApplicationRecorder,
    AllsourceFactory,
    AllsourceProcessRecorder,
    AllsourceTrackingRecorder,
)
from allsource.eventsourcing.library import HAS_METADATA
from tests.pyeventsourcing import stores

pytestmark = pytest.mark.long


class MyApplicationRecorder(AllsourceApplicationRecorder): ...


class MyTrackingRecorder(AllsourceTrackingRecorder): ...


class MyProcessRecorder(AllsourceProcessRecorder): ...


class TestFactory(stores.InMemory, persistence.InfrastructureFactoryTestCase[AllsourceFactory]):
    def setUp(self) -> None:
        self.env = Environment(
            env={"PERSISTENCE_MODULE": "allsource.eventsourcing", "ALLSOURCE_URL": "memory://"}
        )
        super().setUp()

    def expected_factory_class(self) -> type[AllsourceFactory]:
        return AllsourceFactory

    def expected_aggregate_recorder_class(self) -> type[AllsourceAggregateRecorder]:
        return AllsourceAggregateRecorder

    def expected_application_recorder_class(self) -> type[AllsourceApplicationRecorder]:
        return AllsourceApplicationRecorder

    def expected_tracking_recorder_class(self) -> type[AllsourceTrackingRecorder]:
        return AllsourceTrackingRecorder

    def expected_process_recorder_class(self) -> type[AllsourceProcessRecorder]:
        return AllsourceProcessRecorder

    def application_recorder_subclass(self) -> type[AllsourceApplicationRecorder]:
        return MyApplicationRecorder

    def tracking_recorder_subclass(self) -> type[AllsourceTrackingRecorder]:
        return MyTrackingRecorder

    def process_recorder_subclass(self) -> type[AllsourceProcessRecorder]:
        return MyProcessRecorder


class Example:
    expected_factory_topic = "allsource.eventsourcing.factory:AllsourceFactory"


class TestExampleInMemory(Example, stores.InMemory, application.ExampleApplicationTestCase): ...


class TestExampleInRocksDB(Example, stores.InRocksDB, application.ExampleApplicationTestCase): ...


class TestExampleInCluster(Example, stores.InCluster, application.ExampleApplicationTestCase): ...


class TestApplicationInMemory(stores.InMemory, application.ApplicationTestCase): ...


class TestApplicationInRocksDB(stores.InRocksDB, application.ApplicationTestCase): ...


class TestApplicationInCluster(stores.InCluster, application.ApplicationTestCase): ...


class EventCounters(AllsourceProcessRecorder, projection.EventCountersView):
    """A view that records its own events, each with its source position. A counter is the number of its
    events."""

    def _count(self, what: str, tracking: Tracking) -> None:
        counted = StoredEvent(
            originator_id=what, originator_version=self._counted(what) + 1, topic="Counted", state=b"{}"
        )
        self.insert_events([counted], tracking=tracking)

    def _counted(self, what: str) -> int:
        last = self.select_events(what, desc=True, limit=1)
        return last[0].originator_version if last else 0

    # The names in version 9 of the library.

    def get_created_event_counter(self) -> int:
        return self._counted("created")

    def get_subsequent_event_counter(self) -> int:
        return self._counted("subsequent")

    def incr_created_event_counter(self, tracking: Tracking) -> None:
        self._count("created", tracking)

    def incr_subsequent_event_counter(self, tracking: Tracking) -> None:
        self._count("subsequent", tracking)

    # The names in version 10.

    get_student_registered_counter = get_created_event_counter
    get_student_name_changed_counter = get_subsequent_event_counter
    incr_student_registered_counter = incr_created_event_counter
    incr_student_name_changed_counter = incr_subsequent_event_counter


class View:
    lease: Any

    def construct_event_counters_view(self) -> EventCounters:
        return EventCounters(self.lease(), "Counters")


class LongTimeouts(stores.StoreMixin):
    """Extends the library's one-second timeout for projections, to suit a busy machine."""

    def setUp(self) -> None:
        super().setUp()
        timeouts = [patch.object(BaseProjectionRunner.wait, "__defaults__", (stores.TIMEOUT_S,))]
        if self._testMethodName != "test_run_forever_raises_projection_error":  # it expects a timeout
            timeouts.append(patch.object(TrackingRecorder.wait, "__defaults__", (stores.TIMEOUT_S, None)))
        for one in timeouts:
            one.start()
            self.addCleanup(one.stop)


class Projection(LongTimeouts):
    view_class = EventCounters

    @property
    def env(self) -> dict[str, str]:
        return {"ALLSOURCE_URL": os.environ["ALLSOURCE_URL"]}


class TestViewInMemory(View, stores.InMemory, projection.EventCountersViewTestCase): ...


class TestViewInRocksDB(View, stores.InRocksDB, projection.EventCountersViewTestCase): ...


class TestViewInCluster(View, stores.InCluster, projection.EventCountersViewTestCase): ...


class TestProjectionInMemory(
    Projection, stores.InMemory, projection.AggregateEventCountersProjectionTestCase
): ...


class TestProjectionInRocksDB(
    Projection, stores.InRocksDB, projection.AggregateEventCountersProjectionTestCase
): ...


class TestProjectionInCluster(
    Projection, stores.InCluster, projection.AggregateEventCountersProjectionTestCase
): ...


def dcb_projection_tests() -> type:
    return getattr(projection, f"{'' if HAS_METADATA else 'Tagged'}DecisionCountersProjectionTestCase")


class DCBProjection(Projection):
    @property
    def env(self) -> dict[str, str]:
        mapper = {"MAPPER_TOPIC": "eventsourcing.dcb.msgpack:MessagePackMapper"}
        return super().env | ({} if HAS_METADATA else mapper)


class TestDCBProjectionInMemory(DCBProjection, stores.InMemory, dcb_projection_tests()): ...


class TestDCBProjectionInRocksDB(DCBProjection, stores.InRocksDB, dcb_projection_tests()): ...


class TestDCBProjectionInCluster(DCBProjection, stores.InCluster, dcb_projection_tests()): ...


class TestFollowerInMemory(LongTimeouts, stores.InMemory, projection.EventSourcedProjectionTestCase): ...


class TestFollowerInRocksDB(LongTimeouts, stores.InRocksDB, projection.EventSourcedProjectionTestCase): ...


class TestFollowerInCluster(LongTimeouts, stores.InCluster, projection.EventSourcedProjectionTestCase): ...
