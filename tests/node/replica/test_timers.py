"""Timers in a cluster: wrong clocks, failover, a full disk, quotas and metrics."""

import asyncio
from collections import Counter
from dataclasses import replace
from datetime import timedelta
from unittest import mock

import pytest

from allsource.cluster.membership.changes import founding_map
from allsource.cluster.protocol.requests import AppendRequest, AppendResult, ReadStream, ReadTimers
from allsource.common.appending.causes import HandlerCall
from allsource.node.replica import timers as node_timers
from allsource.storage.interface import Refusal
from allsource.storage.model.answers import StreamAppend
from allsource.storage.model.appends.priority import Priority
from allsource.storage.model.errors import AccessDenied, DiskFull, InvalidRequest
from allsource.storage.model.queries import append_request
from allsource.storage.model.timer_state.timer_records import FROM_MARK
from allsource.storage.model.timers import Firing
from allsource.storage.model.times import as_datetime
from allsource.storage.reading import timers as reading
from tests.node.members import Cluster, streams_in, until, wall_us
from tests.node.requests.write_path import WritePath
from tests.storage.timer_contract import NEVER, NOW, event, timer
from tests.support.deliveries import events_of

pytestmark = pytest.mark.long

STREAMS = streams_in(0, 40)
"""Of a partition that n1 leads."""


def request(stream, events=(), **options) -> AppendRequest:
    return append_request("appends", [StreamAppend(stream, events, **options)], compress=False)


async def append(cluster, stream, events=(), after_us=0, **options):
    asked = request(stream, events, **options)._replace(after_us=after_us)
    return await cluster.ask(min(cluster.members), asked, timeout_ms=60_000)


def has_fired(cluster, *streams):
    return all(any(log.head(0, stream) for log in cluster.storages.values()) for stream in streams)


@pytest.mark.parametrize("ahead_s", [-4, 2, 3600, -3600])
async def test_a_wrong_clock_of_the_leader_fires_nothing_early(ahead_s):
    cluster = Cluster(3)
    cluster.ahead_us["n1"] = ahead_s * 1_000_000
    async with cluster:
        await until(lambda: len(cluster.members["n1"].monitors.cluster_clock.peer_differences(0, 0)) == 2)
        began_us, delay = wall_us(), timedelta(milliseconds=300)
        await append(cluster, STREAMS[0], timers=[timer("at a time", as_datetime(began_us) + delay)])
        await append(cluster, STREAMS[1], timers=[timer("after a delay", delay)])
        await until(lambda: has_fired(cluster, STREAMS[0]) or has_fired(cluster, STREAMS[1]))
        assert wall_us() >= began_us + 300_000
        await until(lambda: has_fired(cluster, *STREAMS[:2]))


async def test_a_machine_has_one_clock_however_many_nodes_it_runs():
    cluster = Cluster(5)
    large = ("n3", "n4", "n5")
    nodes = [replace(one, machine="n3") if one.id in large[1:] else one for one in cluster.settings.nodes]
    cluster.settings = replace(cluster.settings, nodes=tuple(nodes))
    cluster.map = founding_map(cluster.settings)
    cluster.ahead_us = dict.fromkeys(large, 3600 * 1_000_000)
    async with cluster:
        for member in cluster.members.values():
            await until(lambda member=member: len(member.core.registry.healthy_nodes()) == 5)
            await until(lambda member=member: member.monitors.clock_watch.warnings())
        streams = [streams_in(partition, 1)[0] for partition in range(cluster.settings.partitions)]
        for stream in streams:
            result = await append(cluster, stream, [event()])
            assert result.timestamp_us <= wall_us()
        assert all(
            "node n3 " in warning for warning in cluster.members["n1"].monitors.clock_watch.warnings()
        )


async def test_timestamps_that_a_writer_has_pushed_ahead_fire_nothing_early():
    async with Cluster(3) as cluster:
        due_us = wall_us() + 400_000
        await append(cluster, STREAMS[0], timers=[timer("t", as_datetime(due_us))])
        delayed, pushed = await asyncio.gather(
            append(cluster, STREAMS[1], timers=[timer("t")]),
            append(cluster, STREAMS[2], event(), after_us=due_us + 3_000_000),
        )
        await until(lambda: has_fired(cluster, STREAMS[0]))
        assert wall_us() >= due_us
        (pending,) = (await cluster.ask("n1", ReadTimers(0, STREAMS[1]))).timers()
        assert pending.due >= as_datetime(delayed.timestamp_us) + NEVER
        assert pushed.timestamp_us > due_us


async def test_a_new_leader_continues_where_the_queue_was_stored(monkeypatch):
    monkeypatch.setattr(reading, "STALE_MAX", 8)
    async with Cluster(3) as cluster:
        for stream in STREAMS[:20]:
            await append(cluster, stream, timers=[timer("t", NOW)])
        await until(lambda: has_fired(cluster, *STREAMS[:20]) and cluster.storages["n2"].mark(0, FROM_MARK))
        soon = timedelta(milliseconds=200)
        await asyncio.gather(
            *[append(cluster, stream, timers=[timer("t", soon)]) for stream in STREAMS[20:]]
        )
        cluster.members["n1"].tasks.timers.stop()
        cluster.kill("n1")
        await until(lambda: cluster.views["n2"].describe()["timers"]["pending"] == 0)
        await until(lambda: all(cluster.storages["n2"].head(0, stream) for stream in STREAMS))
        for stream in STREAMS:
            assert (await cluster.ask("n2", ReadStream(stream), timeout_ms=60_000)).current_version == 1


async def test_a_full_disk_postpones_timers_and_every_node_reports_them(monkeypatch):
    async with Cluster(3) as cluster:
        with monkeypatch.context() as patch:  # nothing fires before the disk is full
            for member in cluster.members.values():
                patch.setattr(member.tasks.timers, "_earliest_us", lambda: 0)
            timers = [timer("a", timedelta(seconds=1)), timer("b"), timer("c")]
            await append(cluster, STREAMS[0], timers=timers)
        with monkeypatch.context() as patch:
            for storage in cluster.storages.values():
                patch.setattr(storage, "pressure", lambda: Refusal(DiskFull, "full", Priority.EVENTS))
            assert isinstance(await append(cluster, STREAMS[1], timers=[timer("t")]), DiskFull)
            assert isinstance(await append(cluster, STREAMS[0], cancel_timers=["c"]), AppendResult)
            for view in cluster.views.values():
                await until(lambda view=view: view.describe()["timers"]["overdue"] == 1)
                samples = {name: value for name, value, *_ in view.samples()}
                assert (samples["timers_pending"], samples["timers_fired"]) == (2, 0)
                assert samples["timers_late_seconds"] >= 1
            await until(lambda: DiskFull.code in cluster.views["n1"].describe()["timers"]["waiting"])
        done = {"pending": 1, "overdue": 0, "late_ms": 0, "waiting": ""}
        await until(lambda: all(view.describe()["timers"] == done for view in cluster.views.values()))
        assert sum(member.tasks.timers.fired for member in cluster.members.values()) == 1


async def test_a_leader_that_knows_no_other_clock_says_why_timers_wait(monkeypatch):
    cluster, log = Cluster(1), mock.Mock()
    async with cluster:
        timers = cluster.members["n1"].tasks.timers
        with monkeypatch.context() as patch:
            patch.setattr(timers, "_log", log)
            patch.setattr(timers, "_earliest_us", lambda: 0)
            await append(cluster, STREAMS[0], timers=[timer("t", NOW)])
            await until(lambda: log.warning.called)
            assert "reported its clock" in log.warning.call_args.kwargs["reason"]
            assert "reported its clock" in cluster.views["n1"].describe()["timers"]["waiting"]
            assert not has_fired(cluster, STREAMS[0])
        await until(lambda: has_fired(cluster, STREAMS[0]))
        assert not timers.counts().waiting


async def test_a_replica_without_a_leader_says_why_timers_wait():
    async with Cluster(3) as cluster:
        timers = cluster.members["n2"].tasks.timers
        cluster.members["n1"].tasks.timers._earliest_us = lambda: 0  # n1 must not fire the timer
        await append(cluster, STREAMS[0], timers=[timer("t", NOW)])
        await until(lambda: timers.counts().overdue)
        for node in ("n3", "n1"):
            cluster.kill(node)
        await until(lambda: "has no leader" in timers.counts().waiting)


async def test_timers_are_counted_again_only_after_a_commit_or_when_one_is_overdue(monkeypatch):
    counted = mock.Mock(wraps=node_timers.pending_count)
    monkeypatch.setattr(node_timers, "pending_count", counted)
    monkeypatch.setattr(node_timers, "PAUSE_US", 0)
    async with Cluster(1) as cluster:
        timers, delay_us = cluster.members["n1"].tasks.timers, 3600 * 1_000_000
        for pending, stream in enumerate(STREAMS[:2], 1):
            await append(cluster, stream, timers=[timer("t", timedelta(microseconds=delay_us))])
            await until(lambda pending=pending: timers.counts().pending == pending)
        for _ in range(200):
            timers.poll()
            await asyncio.sleep(0)
        # A count is repeated once if an entry commits while it runs.
        assert max(Counter(call.args[1:] for call in counted.call_args_list).values()) <= 2
        monkeypatch.setattr(timers, "_timestamp_us", lambda: wall_us() + 2 * delay_us)
        await until(lambda: timers.counts().overdue == 2)


async def test_a_client_cannot_move_the_queue():
    async with Cluster(1) as cluster:
        answer = await cluster.ask("n1", AppendRequest((), partition=0, firing=Firing(1 << 60)))
        assert isinstance(answer, InvalidRequest)


def test_the_event_of_a_timer_counts_for_the_quota_when_it_is_set():
    path = WritePath(tag_bytes=400)
    asked = [
        path.ask(request("a{x}", timers=[timer(name, data="x" * 200)]), user="ada")[1] for name in "ab"
    ]
    path.settle()
    assert [type(answer) for [answer] in asked] == [AppendResult, AccessDenied]


def test_the_quota_counts_what_timers_store_and_lets_them_be_cancelled():
    path = WritePath(tag_bytes=400)
    asked = [
        path.ask(request("a{x}", **changes), user="ada")[1]
        for changes in (
            {"timers": [timer("a", labels=[letter * 120 for letter in "abcd"])]},
            {"timers": [timer("a", data="x" * 250)]},
            {"cancel_timers": ["never set"]},
            {"cancel_timers": ["a"]},
        )
    ]
    path.settle()
    assert [type(answer) for [answer] in asked] == [AccessDenied, *[AppendResult] * 3]


def test_the_records_of_a_handler_may_exceed_the_quota_within_a_bound():
    path, events = WritePath(tag_bytes=2000), events_of("N" * 20)

    def ask(handled=(), user="ada", **changes):
        asked = request("a{x}", **changes)
        cause = HandlerCall("g", 0, handled).next_cause(asked) if handled else None
        answers = path.ask(asked._replace(cause=cause), user=user)[1]
        path.settle()
        return answers[0]

    def stored():
        return reading.timers_at(path.storage, partition, "a{x}")[0]

    own = timer("own")
    partition = ask(events[:2], timers=[own]).partition
    while isinstance(ask(events=event()), AppendResult):
        pass
    assert isinstance(ask(events[:1], timers=[own]), AppendResult), "a repetition is not denied"
    assert isinstance(ask(events[1:2], timers=[timer("new")]), AccessDenied)
    ask(events[2:3], cancel_timers=["t"])
    ask(user="bob", timers=[timer("t")])
    ask(events[2:3], cancel_timers=["t"])
    assert {each.name for each in stored().pending} == {"own", "t"}
    for each in events[3:]:
        revision, answer = stored().revision, ask([each], cancel_timers=["none"])
        assert isinstance(answer, AppendResult) == (stored().revision > revision), "recorded, or denied"
    assert answer.details["most"] == 2000
    assert revision < 10
    assert isinstance(ask(events[-1:], cancel_timers=["own"]), AppendResult)


def test_a_cancellation_without_effect_succeeds_at_the_quota_and_stores_no_record():
    path = WritePath(tag_bytes=400)

    def records_after(*appends):
        answers = path.ask(append_request("appends", appends, compress=False), user="ada")[1]
        path.settle()
        assert [type(answer) for answer in answers] == [AppendResult]
        return [reading.timers_at(path.storage, answers[0].partition, each)[0].revision for each in streams]

    streams = "a{x}", "b{x}"
    idle, cancellation = (StreamAppend(stream, [], cancel_timers=["t"]) for stream in streams)
    assert records_after(StreamAppend("b{x}", [], timers=[timer("t", data="x" * 250)])) == [0, 1]
    assert records_after(idle) == [0, 1]
    assert records_after(idle, cancellation) == [1, 2], "the first stream remembers the request"
    assert records_after(cancellation) == [1, 2]
