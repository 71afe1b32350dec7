"""A consumer group's stored error goes with the event that it quotes."""

import asyncio

import pytest

from allsource.cluster.protocol.requests import ReadStream
from allsource.node.retention import rounds
from allsource.storage.model.appends.append import (
    AppendRequest,
    append_part,
    deletion_request,
    policy_request,
)
from allsource.storage.model.cleanup.scavenge import Scavenge
from allsource.storage.model.deletion.deletions import Deletion, deletion, erasure, truncation
from allsource.storage.model.deletion.retention import RetentionPolicy
from allsource.storage.model.deletion.stored_errors import CRASHED, REMOVED
from allsource.storage.model.errors import AllsourceError, InvalidRequest, UpgradeRequired
from allsource.storage.model.events import NewEvent, new_event_id
from allsource.storage.model.partition import partition_of
from allsource.storage.model.stream_names.groups import (
    FAILED,
    PARKED,
    REPLAYED,
    failures_stream,
    parked_stream,
)
from tests.node.members import DEADLINE_S, Cluster, streams_in
from tests.support.upgrade_gate import AllUpgraded

PARTITIONS = 8
FAILURES = failures_stream("g")
P = (partition_of(FAILURES, PARTITIONS) + 1) % PARTITIONS
(STREAM,), LINKS = streams_in(P, 1, prefix="m"), parked_stream("g", P, PARTITIONS)
REMOVALS = {
    "erase": lambda: deletion_request(erasure(STREAM, [1]), new_event_id(), PARTITIONS),
    "truncate": lambda: deletion_request(truncation(STREAM, 2), new_event_id(), PARTITIONS),
    "retention": lambda: policy_request((RetentionPolicy("m", max_count=1),), new_event_id(), 0),
}


async def ask(cluster, request):
    answer = await cluster.ask("n1", request)
    assert not isinstance(answer, AllsourceError), answer
    return answer


async def append(cluster, stream, kind, *values, metadata=None):
    events = [NewEvent.json(kind, value, metadata) for value in values]
    await ask(cluster, AppendRequest((append_part(stream, events, "any"),)))


def link(version, error):
    facts = {"position": version, "stream": STREAM, "version": version}
    return {**facts, "type": "T", "attempts": 1, "error": error}


def failure(position, error):
    return {"partition": P, "position": position, "stream": STREAM, "error": error, "generation": 1}


async def store_errors(cluster):
    await append(cluster, LINKS, PARKED, link(1, "pin 1111"), link(2, "pin 2222"))
    await append(cluster, FAILURES, FAILED, failure(1, "pin 1111"), failure(2, "pin 2222"))


async def records(cluster, stream):
    return [event.json() for event in (await ask(cluster, ReadStream(stream))).events()]


async def remove_now(cluster):
    for member in cluster.members.values():
        await member.tasks.retention.apply_now()
    for member in cluster.members.values():
        await member.tasks.stored_errors.remove_now()


def scavenged_logs(cluster):
    """The bytes of all logs, after each leader has scavenged its own."""
    content = b""
    for member in cluster.members.values():
        storage = member.tasks.stored_errors._storage
        for partition in member.replica.core.groups.keys() & range(PARTITIONS):
            bound = member.replica.commit_index(partition)
            member.driver.save_commits()
            list(Scavenge(storage, partition, bound, 0).steps())
            for entry in storage.entries(partition, 1, bound, 1 << 30):
                content += b"".join(e.data for part in entry.located_parts() for e in entry.events_of(part))
    return content


@pytest.mark.parametrize("is_stored_later", [False, True])
@pytest.mark.parametrize("removal", REMOVALS)
async def test_only_the_errors_of_removed_events_go(removal, is_stored_later):
    async with Cluster(3, replication_factor=1) as cluster:
        await append(cluster, STREAM, "T", 1, 2)
        if not is_stored_later:
            await store_errors(cluster)
        await remove_now(cluster)
        await ask(cluster, REMOVALS[removal]())
        await remove_now(cluster)
        if is_stored_later:
            await store_errors(cluster)
            await remove_now(cluster)
        assert await records(cluster, LINKS) == [link(1, REMOVED), link(2, "pin 2222")]
        assert await records(cluster, FAILURES) == [failure(1, REMOVED), failure(2, "pin 2222")]
        logs = scavenged_logs(cluster)
        assert (logs.count(b"pin 1111"), logs.count(b"pin 2222")) == (0, 2)


@pytest.mark.parametrize("is_stored_later", [False, True])
@pytest.mark.parametrize("removal", ["erase", "truncate"])
async def test_an_error_about_an_erased_event_stays_until_the_next_removal(removal, is_stored_later):
    async def errors():
        return [each["error"] for stream in (LINKS, FAILURES) for each in await records(cluster, stream)]

    async with Cluster(3, replication_factor=1) as cluster:
        await append(cluster, STREAM, "T", 1, 2)
        erased = await ask(cluster, REMOVALS["erase"]())
        if is_stored_later:
            await ask(cluster, REMOVALS[removal]())
        for error, as_of in (("pin 1111", "malformed"), ("no value", erased.last_position)):
            await append(cluster, LINKS, PARKED, link(1, error), metadata={"erased_as_of": as_of})
            await append(cluster, FAILURES, FAILED, failure(1, error), metadata={"erased_as_of": as_of})
        if not is_stored_later:
            await remove_now(cluster)
            assert await errors() == [REMOVED, "no value"] * 2
            await ask(cluster, REMOVALS[removal]())
        assert (await errors())[:2] == [REMOVED] * 2
        await remove_now(cluster)
        assert await errors() == [REMOVED] * 4
        assert b"no value" not in scavenged_logs(cluster)


async def test_the_errors_go_in_the_background(monkeypatch):
    for name in ("PAUSE_US", "IDLE_PAUSE_US"):
        monkeypatch.setattr(rounds, name, 20_000)
    async with Cluster(3) as cluster, asyncio.timeout(DEADLINE_S):
        await append(cluster, STREAM, "T", 1, 2)
        await store_errors(cluster)
        await ask(cluster, deletion_request(deletion(STREAM), new_event_id(), PARTITIONS))
        while await records(cluster, FAILURES) != [failure(1, REMOVED), failure(2, REMOVED)]:  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def test_a_link_is_served_without_its_error_while_a_member_prevents_the_removal(monkeypatch):
    monkeypatch.setattr(AllUpgraded, "refusal", lambda *_: UpgradeRequired("lacks it", nodes=["n2"]))
    async with Cluster(1) as cluster:
        sweeper = cluster.members["n1"].tasks.stored_errors
        await append(cluster, STREAM, "T", 1, 2)
        await store_errors(cluster)
        for _ in range(3):  # the page is cached
            assert await records(cluster, LINKS) == [link(1, "pin 1111"), link(2, "pin 2222")]
        await ask(cluster, REMOVALS["erase"]())
        assert await records(cluster, LINKS) == [link(1, REMOVED), link(2, "pin 2222")]
        with pytest.raises(UpgradeRequired):
            await sweeper.remove_now()
        monkeypatch.undo()
        await sweeper.remove_now()
        assert b"pin 1111" not in scavenged_logs(cluster)


async def test_other_records_and_the_sign_of_a_crash_stay():
    async with Cluster(1) as cluster:
        await append(cluster, STREAM, "T", 1)
        await append(cluster, LINKS, PARKED, [], {"error": 1}, link(1, f"pin 1111: {CRASHED}"))
        await append(cluster, LINKS, REPLAYED, link(1, "kept"))
        await ask(cluster, REMOVALS["erase"]())
        everything = Deletion("erase", LINKS, versions=((1, 4),))
        await ask(cluster, deletion_request(everything, new_event_id(), PARTITIONS))
        await remove_now(cluster)
        *malformed, crash, replayed = await records(cluster, LINKS)
        assert (malformed, replayed) == ([[], {"error": 1}], link(1, "kept"))
        assert (CRASHED in crash["error"], "pin" in crash["error"]) == (True, False)
        for command in (Deletion("erase", LINKS), Deletion("truncate", LINKS, before=2)):
            request = deletion_request(command, new_event_id(), PARTITIONS)
            assert isinstance(await cluster.ask("n1", request), InvalidRequest)


async def test_the_error_of_an_event_that_a_recovery_has_lost_goes_too():
    async with Cluster(3, replication_factor=1) as cluster:
        await append(cluster, STREAM, "T", 1, 2)
        reused = failure(2, "pin 2222") | {"stream": "lost"}
        await append(cluster, FAILURES, FAILED, reused, failure(99, "pin 9999"), failure(2, "stays"))
        await ask(cluster, REMOVALS["erase"]())
        await remove_now(cluster)
        assert [each["error"] for each in await records(cluster, FAILURES)] == [REMOVED, REMOVED, "stays"]


async def test_a_store_with_deletions_removes_resolved_errors_in_the_background(monkeypatch):
    monkeypatch.setattr(rounds, "PAUSE_US", 20_000)
    monkeypatch.setattr("allsource.storage.upkeep.resolved_errors.EVERY_S", 0.02)
    async with Cluster(3) as cluster, asyncio.timeout(DEADLINE_S):
        await append(cluster, STREAM, "T", 1, 2)
        await store_errors(cluster)
        await append(cluster, LINKS, REPLAYED, {"position": 2, "stream": STREAM})
        await ask(cluster, REMOVALS["erase"]())
        while (await records(cluster, LINKS))[1] != link(2, REMOVED):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
