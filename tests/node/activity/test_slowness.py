"""When a disk or a link counts as slow, and what operators see of it."""

import pytest

from allsource.cli.control.status import ClusterStatus, merge_statuses
from allsource.cluster.consensus.messages import Append
from allsource.node.activity import recorder
from allsource.node.activity.slowness import MEMORY_US, SAMPLES, SlownessWatch
from tests.node.appends import append, events
from tests.node.members import Cluster, Link, streams_in, until

INTERVAL_US = 2_000_000


class Watched:
    """n1, with one peer and heartbeats of 100 ms."""

    def __init__(self, suspicion_ms: int = 500) -> None:
        self.now = 0
        self.watch = SlownessWatch("n1", heartbeat_us=100_000, suspicion_us=suspicion_ms * 1000, now=0)

    def kinds_after(self, intervals: int, sync_ms=1, link_ms=1, own_beats=20, peer_beats=20) -> list[str]:
        for _ in range(intervals):
            self.now += INTERVAL_US
            for node in ["n1"] * own_beats + ["n2"] * peer_beats:
                self.watch.record_beat(node)
            self.watch.measure(sync_ms * 1000, {"n2": link_ms * 1000}, self.now)
        return [warning.kind for warning in self.watch.warnings()]


@pytest.mark.parametrize(
    ("conditions", "kinds"),
    [
        ({"sync_ms": 20, "link_ms": 150}, []),
        ({"sync_ms": 110}, ["disk"]),
        ({"link_ms": 210}, ["link"]),
        ({"sync_ms": 300, "link_ms": 400, "own_beats": 10, "peer_beats": 10}, []),  # n1 is busy
        ({"sync_ms": 300, "link_ms": 400, "peer_beats": 10}, ["disk"]),  # n2 is busy
        ({"link_ms": 400, "own_beats": 10}, []),  # n1 is busy, and reads several heartbeats at once
    ],
)
def test_a_delay_counts_unless_a_busy_process_explains_it(conditions, kinds) -> None:
    assert Watched().kinds_after(SAMPLES, **conditions) == kinds


def test_the_advised_suspicion_timeout_ends_the_warning_about_a_link() -> None:
    assert Watched(suspicion_ms=900).kinds_after(SAMPLES, link_ms=300) == []


def test_a_short_change_neither_begins_nor_ends_a_warning() -> None:
    node = Watched()
    assert node.kinds_after(5, sync_ms=400) == []
    assert node.kinds_after(5, sync_ms=400) == ["disk"]
    assert node.kinds_after(5) == ["disk"]
    assert node.kinds_after(5) == []


def test_a_warning_outlasts_a_short_idle_time_only() -> None:
    node = Watched()
    node.kinds_after(SAMPLES, sync_ms=400)
    assert node.kinds_after(SAMPLES, sync_ms=0) == ["disk"]
    assert node.kinds_after(MEMORY_US // INTERVAL_US, sync_ms=0) == []


async def test_the_round_trips_of_a_node_that_catches_up_say_nothing_about_its_links(monkeypatch) -> None:
    send = Link.send_messages

    def without_entries(link, peer, messages) -> None:
        send(link, peer, [one for one in messages if peer != "n3" or not isinstance(one, Append)])

    async with Cluster(3) as cluster:

        def measured() -> set[tuple[str, str]]:
            return {
                (node, peer)
                for node, member in cluster.members.items()
                for peer, took_us in member.monitors.activity.round_trips_us().items()
                if took_us
            }

        await until(lambda: len(measured()) == 6)
        with monkeypatch.context() as patch:
            patch.setattr(Link, "send_messages", without_entries)
            await cluster.ask("n1", append((streams_in(0, 1)[0], events())))
            await until(lambda: measured() == {("n1", "n2"), ("n2", "n1")})
        await until(lambda: len(measured()) == 6)


async def test_the_status_and_the_metrics_name_each_once_and_no_check_fails(monkeypatch) -> None:
    monkeypatch.setattr(recorder, "INTERVAL_US", 100_000)
    async with Cluster(3) as cluster:
        for node, far in (("n1", "n2"), ("n2", "n1")):
            trips = {far: 900_000, "n3": 100}
            monkeypatch.setattr(cluster.members[node].monitors.activity, "round_trips_us", trips.copy)

        def slow() -> set[tuple]:
            for _ in range(100):
                cluster.members["n3"].synced(900_000)
            return {
                (node, name, *labels)
                for node in cluster.members
                for name, value, *labels in cluster.views[node].samples()
                if name.endswith("_slow") and value
            }

        disk = ("n3", "disk_slow")
        await until(lambda: slow() == {disk, ("n1", "link_slow", "n2"), ("n2", "link_slow", "n1")})
        status = merge_statuses([ClusterStatus.read(view.describe()) for view in cluster.views.values()])
        assert [(one.kind, one.fails_check) for one in status.warnings] == [
            ("link", False),
            ("disk", False),
        ]
        assert "n1 and n2" in status.warnings[0].message
        assert "n3" in status.warnings[1].message
        assert all(view.is_ready for view in cluster.views.values())
