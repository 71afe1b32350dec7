"""The library's own test classes for recorders, unmodified."""

from collections.abc import Callable

import pytest
from eventsourcing.tests import persistence as library

from allsource.eventsourcing import (
    AllsourceAggregateRecorder,
    AllsourceApplicationRecorder,
    AllsourceProcessRecorder,
    AllsourceTrackingRecorder,
)
from allsource.eventsourcing.sharing import Lease
from tests.pyeventsourcing import stores

pytestmark = pytest.mark.long


class Aggregate:
    lease: Callable[[], Lease]
    name: str

    def create_recorder(self) -> AllsourceAggregateRecorder:
        return AllsourceAggregateRecorder(self.lease(), self.name)


class Snapshots:
    lease: Callable[[], Lease]
    name: str

    def create_recorder(self) -> AllsourceAggregateRecorder:
        return AllsourceAggregateRecorder(self.lease(), self.name, "snapshots")


class Application:
    lease: Callable[[], Lease]
    name: str

    def create_recorder(self) -> AllsourceApplicationRecorder:
        return AllsourceApplicationRecorder(self.lease(), self.name)


class Tracking:
    lease: Callable[[], Lease]
    name: str

    def create_recorder(self) -> AllsourceTrackingRecorder:
        return AllsourceTrackingRecorder(self.lease(), self.name)


class Process:
    lease: Callable[[], Lease]
    name: str

    def create_recorder(self) -> AllsourceProcessRecorder:
        return AllsourceProcessRecorder(self.lease(), self.name)


class Subscribing:
    optional_test_insert_subscribe: Callable[[], None]

    def test_insert_subscribe(self) -> None:
        self.optional_test_insert_subscribe()


class TestAggregateInMemory(Aggregate, stores.InMemory, library.AggregateRecorderTestCase): ...


class TestAggregateInRocksDB(Aggregate, stores.InRocksDB, library.AggregateRecorderTestCase): ...


class TestAggregateInCluster(Aggregate, stores.InCluster, library.AggregateRecorderTestCase): ...


class TestSnapshotsInMemory(Snapshots, stores.InMemory, library.AggregateRecorderTestCase): ...


class TestSnapshotsInRocksDB(Snapshots, stores.InRocksDB, library.AggregateRecorderTestCase): ...


class TestSnapshotsInCluster(Snapshots, stores.InCluster, library.AggregateRecorderTestCase): ...


class TestApplicationInMemory(
    Application, Subscribing, stores.InMemory, library.ApplicationRecorderTestCase
): ...


class TestApplicationInRocksDB(
    Application, Subscribing, stores.InRocksDB, library.ApplicationRecorderTestCase
): ...


class TestApplicationInCluster(
    Application, Subscribing, stores.InCluster, library.ApplicationRecorderTestCase
): ...


class TestOrderInMemory(Application, stores.InMemory, library.NonInterleavingNotificationIDsBaseCase): ...


class TestOrderInRocksDB(Application, stores.InRocksDB, library.NonInterleavingNotificationIDsBaseCase): ...


class TestOrderInCluster(Application, stores.InCluster, library.NonInterleavingNotificationIDsBaseCase): ...


class TestTrackingInMemory(Tracking, stores.InMemory, library.TrackingRecorderTestCase): ...


class TestTrackingInRocksDB(Tracking, stores.InRocksDB, library.TrackingRecorderTestCase): ...


class TestTrackingInCluster(Tracking, stores.InCluster, library.TrackingRecorderTestCase): ...


class TestProcessInMemory(Process, stores.InMemory, library.ProcessRecorderTestCase): ...


class TestProcessInRocksDB(Process, stores.InRocksDB, library.ProcessRecorderTestCase): ...


class TestProcessInCluster(Process, stores.InCluster, library.ProcessRecorderTestCase): ...
