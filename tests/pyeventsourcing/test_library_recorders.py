"""The library's own test classes for recorders, unmodified."""

from __future__ import annotations

from collections.abc import Callable

from eventsourcing.tests import persistence as library

from allsource.eventsourcing import (
    AllsourceAggregateRecorder,
    AllsourceApplicationRecorder,
    AllsourceProcessRecorder,
    AllsourceTrackingRecorder,
)
from allsource.eventsourcing.sharing import Lease
from tests.pyeventsourcing import places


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


class TestAggregateInMemory(Aggregate, places.InMemory, library.AggregateRecorderTestCase): ...


class TestAggregateInRocksDB(Aggregate, places.InRocksDB, library.AggregateRecorderTestCase): ...


class TestAggregateInCluster(Aggregate, places.InCluster, library.AggregateRecorderTestCase): ...


class TestSnapshotsInMemory(Snapshots, places.InMemory, library.AggregateRecorderTestCase): ...


class TestSnapshotsInRocksDB(Snapshots, places.InRocksDB, library.AggregateRecorderTestCase): ...


class TestSnapshotsInCluster(Snapshots, places.InCluster, library.AggregateRecorderTestCase): ...


class TestApplicationInMemory(
    Application, Subscribing, places.InMemory, library.ApplicationRecorderTestCase
): ...


class TestApplicationInRocksDB(
    Application, Subscribing, places.InRocksDB, library.ApplicationRecorderTestCase
): ...


class TestApplicationInCluster(
    Application, Subscribing, places.InCluster, library.ApplicationRecorderTestCase
): ...


class TestOrderInMemory(Application, places.InMemory, library.NonInterleavingNotificationIDsBaseCase): ...


class TestOrderInRocksDB(Application, places.InRocksDB, library.NonInterleavingNotificationIDsBaseCase): ...


class TestOrderInCluster(Application, places.InCluster, library.NonInterleavingNotificationIDsBaseCase): ...


class TestTrackingInMemory(Tracking, places.InMemory, library.TrackingRecorderTestCase): ...


class TestTrackingInRocksDB(Tracking, places.InRocksDB, library.TrackingRecorderTestCase): ...


class TestTrackingInCluster(Tracking, places.InCluster, library.TrackingRecorderTestCase): ...


class TestProcessInMemory(Process, places.InMemory, library.ProcessRecorderTestCase): ...


class TestProcessInRocksDB(Process, places.InRocksDB, library.ProcessRecorderTestCase): ...


class TestProcessInCluster(Process, places.InCluster, library.ProcessRecorderTestCase): ...
