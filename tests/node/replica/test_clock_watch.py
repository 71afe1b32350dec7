"""A wrong clock is reported in the log, the metrics and the status."""

import structlog

from allsource.cli.control.status import ClusterStatus
from allsource.cluster.membership.clocks import ClusterClock
from allsource.node.replica.monitors import STEP_REPORTED_US, ClockWatch
from tests.node.appends import append, events
from tests.node.members import Cluster, until
from tests.node.observe.exposition import sampled

YEAR_S = 365 * 86_400
YEAR_US = YEAR_S * 1_000_000


def warnings_of(cluster, node):
    return ClusterStatus.read(cluster.views[node].describe()).clock_warnings


def test_a_step_is_logged_at_once_and_reported_for_a_while():
    now, ahead = 5, 0
    with structlog.testing.capture_logs() as lines:
        watch = ClockWatch(
            "n1", ClusterClock(), lambda: now, lambda: now + ahead, lambda: 0, structlog.get_logger()
        )
        watch.poll()
        assert (lines, watch.warnings()) == ([], [])
        ahead = YEAR_US
        watch.poll()
        watch.poll()
    assert [(line["log_level"], line["ahead_s"]) for line in lines] == [("warning", YEAR_S)]
    now += STEP_REPORTED_US + 1
    watch.poll()
    watch.poll()
    assert (watch.metrics.step_s, watch.warnings()) == (0, [])


async def test_a_single_node_reports_its_step_and_then_the_timestamps_that_it_left():
    async with Cluster(1) as cluster:
        view = cluster.views["n1"]
        assert warnings_of(cluster, "n1") == ()
        cluster.ahead_us["n1"] = YEAR_US
        await until(lambda: sampled(view, "clock_step_seconds") > YEAR_S - 60)
        assert "365 days" in warnings_of(cluster, "n1")[0]
        await cluster.ask("n1", append(("s", events(1))))
        cluster.ahead_us["n1"] = 0
        await until(lambda: sampled(view, "clock_timestamps_ahead_seconds") > YEAR_S - 600)
        assert any("timestamp on node n1 is 365 days" in one for one in warnings_of(cluster, "n1"))


async def test_every_node_names_the_wrong_clock_and_no_event_gets_its_time():
    async with Cluster(3) as cluster:
        cluster.ahead_us["n2"] = YEAR_US
        await until(lambda: all(warnings_of(cluster, node) for node in cluster.members))
        await until(lambda: sampled(cluster.views["n2"], "clock_offset_seconds") > YEAR_S - 60)
        for node in cluster.members:
            assert any("node n2 is 365 days ahead" in one for one in warnings_of(cluster, node))
        for number in range(32):
            await cluster.ask("n2", append((f"s-{number}", events(1))))
        for member in cluster.members.values():
            member.monitors.clock_watch.poll()
            assert member.monitors.clock_watch.metrics.timestamps_ahead_s < 600
