"""Retention in a cluster of in-process members."""

import asyncio
from types import SimpleNamespace

import pytest

from allsource.cluster.membership import clocks
from allsource.cluster.protocol.requests import ReadStream
from allsource.node.retention import service
from allsource.node.retention.service import Effect, Hold
from allsource.storage.model.appends.append import (
    AppendRequest,
    append_part,
    deletion_request,
    policy_request,
)
from allsource.storage.model.deletion.deletions import truncation
from allsource.storage.model.deletion.retention import RetentionPolicy
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import AllsourceError
from allsource.storage.model.events import NewEvent, new_event_id
from allsource.storage.model.partition import deletions_stream
from allsource.storage.model.stream_names.groups import (
    CREATED,
    DELETED,
    PARKED,
    REPLAYED,
    mark_of_group,
    parked_stream,
    scope_mark,
    scope_of,
)
from tests.node.members import DEADLINE_S, Cluster, streams_in, until

PARTITIONS = 8
STREAMS = [streams_in(partition, 1, prefix="m")[0] for partition in range(PARTITIONS)]
HOUR_US = 3_600_000_000


@pytest.fixture(autouse=True)
def frequent_rounds(monkeypatch):
    for name in ("ROUND_INTERVAL_US", "PAUSE_US", "IDLE_PAUSE_US"):
        monkeypatch.setattr(service, name, 20_000)


async def ask(cluster, request):
    answer = await cluster.ask(max(cluster.members), request)
    assert not isinstance(answer, AllsourceError), answer
    return answer


async def append(cluster, stream, count=1, kind="T"):
    events = [NewEvent.json(kind, "x" * 100) for _ in range(count)]
    return await ask(cluster, AppendRequest((append_part(stream, events, "any"),)))


async def set_policy(cluster, version=0, **limits):
    policies = (RetentionPolicy("m", **limits),) if limits else ()
    await ask(cluster, policy_request(policies, new_event_id(), version))


async def first_versions(cluster, streams):
    return {(await ask(cluster, ReadStream(stream, limit=1))).first_version for stream in streams}


async def begin_at(cluster, streams, version):
    async with asyncio.timeout(DEADLINE_S):
        while await first_versions(cluster, streams) != {version}:  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def apply_now(cluster):
    for member in cluster.members.values():
        await member.tasks.retention.apply_now()


@pytest.mark.parametrize("replication_factor", [1, 3])
async def test_every_leader_applies_the_policies(replication_factor):
    async with Cluster(3, replication_factor=replication_factor) as cluster:
        for stream in [*STREAMS, "other"]:
            await append(cluster, stream, 10)
        await set_policy(cluster, max_count=3)
        await begin_at(cluster, STREAMS, 8)
        await apply_now(cluster)
        assert await first_versions(cluster, ["other"]) == {1}
        for partition in range(PARTITIONS):
            records = await ask(cluster, ReadStream(deletions_stream(partition, PARTITIONS)))
            assert records.current_version == 1


async def test_new_leaders_continue_and_a_removed_policy_deletes_nothing():
    async with Cluster(3) as cluster:
        await set_policy(cluster, max_count=3)
        cluster.members["n1"].tasks.retention.stop()
        cluster.kill("n1")
        for stream in STREAMS:
            await append(cluster, stream, 10)
        await begin_at(cluster, STREAMS, 8)
        await set_policy(cluster, version=1)
        for stream in STREAMS:
            await append(cluster, stream, 10)
        await apply_now(cluster)
        assert await first_versions(cluster, STREAMS) == {8}


async def test_one_wrong_clock_deletes_nothing_early():
    async with Cluster(3) as cluster:
        for stream in STREAMS:
            await append(cluster, stream)
        await set_policy(cluster, max_age="1h")
        cluster.ahead_us["n1"] = 2 * HOUR_US
        await until(lambda: cluster.members["n2"].monitors.clock_watch.warnings())
        await apply_now(cluster)
        assert await first_versions(cluster, STREAMS) == {1}
        cluster.ahead_us["n2"] = 2 * HOUR_US
        await begin_at(cluster, STREAMS, 2)


@pytest.mark.parametrize("ahead_us", [-24 * HOUR_US, 24 * HOUR_US])
async def test_one_wrong_clock_deletes_nothing_early_with_a_node_down(monkeypatch, ahead_us):
    monkeypatch.setattr(clocks, "FRESH_US", 200_000)
    async with Cluster(3) as cluster:
        for node in cluster.members:  # so that a slow clock is not before the newest timestamps
            cluster.ahead_us[node] = 48 * HOUR_US + (ahead_us if node == "n2" else 0)
        await until(
            lambda: any("n2" in one for one in cluster.members["n1"].monitors.clock_watch.warnings())
        )
        cluster.kill("n3")
        await asyncio.sleep(2 * clocks.FRESH_US / 1e6)
        for stream in STREAMS:
            await append(cluster, stream)
        await set_policy(cluster, max_age="12h")
        await apply_now(cluster)
        cluster.ahead_us["n2"] = 48 * HOUR_US
        await until(
            lambda: not any("n2" in one for one in cluster.members["n1"].monitors.clock_watch.warnings())
        )
        await apply_now(cluster)
        assert await first_versions(cluster, STREAMS) == {1}


async def test_max_bytes_removes_the_oldest_events_of_all_partitions():
    async with Cluster(3) as cluster:
        for stream in STREAMS:
            await append(cluster, stream, 10)
        (run,) = (await ask(cluster, ReadStream(STREAMS[0]))).slices
        await set_policy(cluster, max_bytes=3 * run.chunk.raw_size)
        await begin_at(cluster, STREAMS[:-3], 11)
        await apply_now(cluster)
        assert await first_versions(cluster, STREAMS[-3:]) == {1}


async def test_a_group_holds_retention_back_and_every_node_names_it():
    stream = STREAMS[2]

    async def move(position, generation, prefix=None):
        marks = [Mark(mark_of_group("billing"), position, generation)]
        marks += [Mark(scope_mark("billing"), scope_of(prefix), generation)] if prefix else []
        await ask(cluster, AppendRequest((), marks=tuple(marks), partition=2))

    async def settles_at(version):
        await begin_at(cluster, [stream], version)
        await apply_now(cluster)
        assert await first_versions(cluster, [stream]) == {version}

    async with Cluster(3) as cluster:
        await append(cluster, "$group/billing", kind=CREATED)
        start = (await append(cluster, stream, 10)).first_position
        await set_policy(cluster, max_count=1)
        await settles_at(1)  # the group has not claimed the partition yet
        await move(start + 3, 1, "m")
        await settles_at(5)
        members = cluster.members.values()
        await until(lambda: all(one.tasks.retention.holds == [Hold("billing", "m", 5)] for one in members))
        assert list(cluster.views["n1"].describe()["retention_holds"]) == [
            {"group": "billing", "prefix": "m", "events": 5, "by_parked": 0}
        ]
        await move(start + 3, 2, "other")
        await settles_at(10)
        await move(0, 3)  # a reset, after which the group's streams are unknown
        await append(cluster, stream, 5)
        await settles_at(10)
        await append(cluster, "$group/billing", kind=DELETED)
        await settles_at(15)
        await until(lambda: not any(one.tasks.retention.holds for one in members))


async def move_group(cluster, position, generation, prefix="m"):
    """Store the position of the group `billing` in partition 2."""
    marks = [Mark(mark_of_group("billing"), position, generation)]
    marks += [Mark(scope_mark("billing"), scope_of(prefix), generation)]
    await ask(cluster, AppendRequest((), marks=tuple(marks), partition=2))


async def test_parked_events_and_those_after_them_stay_until_they_are_replayed():
    stream, other = streams_in(2, 2, prefix="m")

    async def link(kind, version=0):
        facts = {"stream": stream, "version": version, "type": "T", "attempts": 1, "error": ""}
        event = NewEvent.json(kind, {"position": start + version - 1, **facts})
        await ask(
            cluster, AppendRequest((append_part(parked_stream("billing", 2, PARTITIONS), [event], "any"),))
        )

    async def settles_at(version, held):
        await begin_at(cluster, [stream], version)
        holds = [Hold("billing", "m", held, held)] if held else []
        await until(lambda: all(one.tasks.retention.holds == holds for one in cluster.members.values()))
        assert await first_versions(cluster, [stream]) == {version}

    async with Cluster(3) as cluster:
        await append(cluster, "$group/billing", kind=CREATED)
        start = (await append(cluster, stream, 10)).first_position
        await append(cluster, other, 10)
        for kind, version in ((PARKED, 1), (DELETED, 0), (PARKED, 6), (PARKED, 3), (PARKED, 8)):
            await link(kind, version)
        await move_group(cluster, 1000, 1)
        preview = await cluster.members["n1"].tasks.retention.preview(
            (RetentionPolicy("m", max_count=1),), ("m",)
        )
        assert preview[2] == [Effect("m", streams=2, events=11, held=7, held_by_parked=7)]
        await set_policy(cluster, max_count=1)
        await settles_at(3, held=7)
        await begin_at(cluster, [other], 10)
        await link(REPLAYED, 3)
        await settles_at(6, held=4)
        await ask(cluster, deletion_request(truncation(stream, 7), new_event_id(), PARTITIONS))
        await settles_at(8, held=2)
        await link(DELETED)
        await settles_at(10, held=0)


async def test_a_preview_leaves_out_a_replica_that_lags(monkeypatch):
    monkeypatch.setattr(service, "CATCH_UP_US", 200_000)
    async with Cluster(3) as cluster:
        node = next(one for one in cluster.members.values() if not one.replica.is_leader(2))
        policies, commit_index = (RetentionPolicy("m", max_count=1),), node.replica.commit_index
        before = commit_index(2)
        await append(cluster, STREAMS[2], 10)
        with monkeypatch.context() as patch:
            lagging = SimpleNamespace(commit_index=lambda one: before if one == 2 else commit_index(one))
            patch.setattr(node.tasks.retention, "_replica", lagging)
            assert 2 not in await node.tasks.retention.preview(policies, ("m",))
        monkeypatch.setattr(service, "CATCH_UP_US", 60_000_000)
        assert (await node.tasks.retention.preview(policies, ("m",)))[2] == [Effect("m", 1, 9)]
