"""Libraries and nodes of release 0.3, which speak protocol 2, use deletions together with today's. Such a
node is sent no condition."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys

import pytest

from allsource.cli.control.cluster import ClusterProcess
from allsource.client import (
    Client,
    Condition,
    ConditionFailed,
    NewEvent,
    UpgradeRequired,
    WrongExpectedVersion,
)
from allsource.storage.model.appends.append import deletion_request
from allsource.storage.model.deletion.deletions import Deletion
from allsource.storage.model.events import new_event_id
from allsource.storage.model.partition import partition_of_tag
from allsource.testing.node import MemoryNode
from integration.harness import CLIENT_SECRET, PATIENCE_S, Clusters, append_body, ask
from tests.client.consuming.members import caught_up, running
from tests.releases.builds import FORMAT_3, ROOT, build_of

pytestmark = pytest.mark.tooling

PROGRAM = ROOT / "tests" / "releases" / "programs" / "use_deletions.py"


async def run_program(python: list[str], prefix: str, cluster: ClusterProcess) -> list[str]:
    """Run the application, which must succeed, and return its truncated streams."""
    command = [*python, str(PROGRAM), prefix, CLIENT_SECRET, *cluster.addresses]
    done = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.split()


async def subscribed_types(cluster: ClusterProcess, node_id: str, query: str) -> list[str]:
    """The types of the events that an HTTP subscription gets until it has caught up."""
    types, kind = [], b""
    url = cluster.url(node_id, f"/v1/subscribe?{query}")
    async with asyncio.timeout(PATIENCE_S), cluster.http.get(url) as response:
        async for line in response.content:
            name, _, value = line.strip().partition(b": ")
            kind = value if name == b"event" else kind
            if kind == b"caught-up":
                return types
            if (kind, name) == (b"event", b"data"):
                types.append(json.loads(value)["type"])
    raise AssertionError(f"the subscription ended after {types}")


async def check_that_conditions_are_never_stripped(
    cluster: ClusterProcess, client: Client, owners: list[str]
) -> None:
    """Each of these appends must fail, so none may be stored."""
    tags = {partition_of_tag(f"t{number}", 3): f"{{t{number}}}" for number in range(30)}
    for partition, stream in tags.items():
        is_old, event = owners[partition] == "n3", NewEvent.json("T")
        await client.append(stream, NewEvent.json("T"))
        with pytest.raises(UpgradeRequired if is_old else ConditionFailed):
            await client.append(stream, event, fail_if=Condition([]))
        with pytest.raises(UpgradeRequired if is_old else WrongExpectedVersion):
            await client.append_many([(stream, event, "any"), (f"other{stream}", [], "exists")])
        _, body = await ask(
            cluster, "n1", f"/v1/streams/{stream}/events", append_body(fail_if={"query": []})
        )
        assert body["error"] == ("upgrade_required" if is_old else "condition_failed")
        assert (await client.stream_info(stream)).current_version == 1


async def test_both_libraries_and_forwarded_requests_see_the_same_deletions(clusters: Clusters) -> None:
    """Each partition has one replica, so the other two nodes forward every request for it."""
    release = build_of(FORMAT_3)
    cluster = await clusters.adopt(clusters.config(3, partitions=3, replication_factor=1))
    release.put_into(cluster, "n3")
    await cluster.start_all()
    owners = [partition.owner for partition in (await cluster.status("n1")).partitions[:3]]
    assert "n3" in owners
    assert {"n1", "n2"} & set(owners)
    await run_program(release.python, "old-", cluster)
    streams = await run_program([sys.executable], "new-", cluster)

    for node_id in cluster.ids:
        _, listing = await ask(cluster, node_id, "/v1/streams?prefix=new-")
        assert [(row["stream"], row["first_version"]) for row in listing["streams"]] == [
            (stream, 3) for stream in streams
        ]
        for stream in streams:
            _, page = await ask(cluster, node_id, f"/v1/streams/{stream}/events?from=1")
            assert (len(page["events"]), page["deleted"], page["first_version"]) == (3, 2, 3)
            types = await subscribed_types(cluster, node_id, f"prefix={stream}&notices=true")
            assert types == ["T", "T", "T", "$StreamTruncated"]

    async with Client(cluster.addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S) as client:
        stream = streams[owners.index("n3")]
        request = deletion_request(Deletion("delete", stream, skip_to=9), new_event_id(), 3)
        with pytest.raises(UpgradeRequired) as refused:
            await client._append_reserved(request, None)  # as an import does
        assert refused.value.details["nodes"] == ["n3"]
        with pytest.raises(UpgradeRequired):
            await client.read_partition(owners.index("n3"), prefix=["new-", "other-"])
        for stream in streams:
            await client.delete(stream, forever=True)
        await check_that_conditions_are_never_stripped(cluster, client, owners)
    for node_id in cluster.ids:
        for stream in streams:
            assert (await ask(cluster, node_id, f"/v1/streams/{stream}"))[1]["error"] == "stream_deleted"


async def test_a_member_of_0_3_gets_no_partitions_of_a_group_that_it_would_misread() -> None:
    async def ignore(event: object, context: object) -> None: ...

    async def partitions_of_old_member() -> int:
        program = PROGRAM.with_name("join_group.py")
        command = [*build_of(FORMAT_3).python, str(program), node.secret, node.address]
        return int(await asyncio.to_thread(subprocess.check_output, command))

    with MemoryNode(partitions=2) as node:
        async with node.client(timeout_s=PATIENCE_S) as client:
            for options in ({"prefix": ["order-", "payment-"]}, {"ordered": True}):
                async with running(client.consumer("g", **options)(ignore)):
                    await caught_up(client)
                assert await partitions_of_old_member() == 0
                await client.group("g").reset_filter()
            assert await partitions_of_old_member() == 2
