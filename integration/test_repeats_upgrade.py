"""Lookups and retries in another context, between release 0.6 and today's code."""

from __future__ import annotations

import asyncio
from datetime import timedelta
from uuid import UUID, uuid4

import pytest

from allsource import Client, EventIdConflict, NewEvent, Timer, context
from allsource.cluster.protocol.requests import LookupIds
from integration.harness import CLIENT_SECRET, PATIENCE_S, Clusters, ask, end
from tests.releases.builds import RELEASE_0_6, build_of, upgrade

pytestmark = pytest.mark.tooling

STREAMS = [f"order-{number}" for number in range(8)]

OLD_PROGRAM = """
import asyncio, sys
from datetime import timedelta
from uuid import UUID
from allsource import Client, NewEvent, Timer, context

async def main():
    async with Client(sys.argv[1], secret=sys.argv[2], timeout_s=60) as client:
        event = NewEvent.json("Placed", id=UUID(int=1))
        for request in (1, 2):
            with context(metadata={"request": request}, labels=[f"request:{request}"]):
                print((await client.append("old", event)).duplicate)
        with context(metadata={"request": 3}):
            due = NewEvent.json("Due", id=UUID(int=2))
            await client.append("old", [], timers=[Timer("t", timedelta(hours=1), due)])
        await client.append("old", [], cancel_timers=["t"])

asyncio.run(main())
"""


async def repeat_and_look_up(client: Client) -> None:
    for stream in STREAMS:
        events = [NewEvent.json("T", number) for number in range(3)]
        with context(metadata={"request": 1}, labels=["a"]):
            again = (await client.append(stream, events))._replace(duplicate=True)
        with context(metadata={"request": 2}, labels=["b"]):
            assert await client.append(stream, events) == again
            with pytest.raises(EventIdConflict):
                await client.append(stream, [events[0]._replace(data=b"9"), *events[1:]])
        assert await client.append(stream, events, compare="data") == again
        found = await client.lookup(stream, [uuid4(), events[0].id, events[1].id])
        assert found == {events[0].id: (*again.streams[0][1:], again)}


async def test_both_work_during_a_rolling_upgrade(
    clusters: Clusters, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, old = await clusters.adopt(clusters.config(3, partitions=3)), build_of(RELEASE_0_6)
    old.put_into(cluster, "n2", "n3")
    await cluster.start_all()
    await cluster.settled()
    monkeypatch.setattr("allsource.client.older_nodes.REMEMBER_S", 3600.0)
    async with Client(cluster.addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S) as client:
        await repeat_and_look_up(client)
        # n1 forwards to the older leaders, and passes their rejection on.
        paths = [f"/v1/streams/{stream}/appends?event_id={uuid4()}" for stream in STREAMS]
        bodies = [(await ask(cluster, "n1", path))[1] for path in paths]
        assert {body.get("error") for body in bodies} == {None, "upgrade_required"}
        served_by_old = STREAMS[[body.get("error") for body in bodies].index("upgrade_required")]

        sent, fetch = [], client._fetch

        async def counting(request, *arguments, **options):
            sent.append(type(request))
            return await fetch(request, *arguments, **options)

        monkeypatch.setattr(client, "_fetch", counting)
        assert await client.lookup(served_by_old, [uuid4()]) == {}
        assert LookupIds not in sent

        for node_id in ("n2", "n3"):
            assert await end(cluster, node_id) == 0
            upgrade(cluster, node_id)
            cluster.start(node_id)
            await cluster.settled()
        await repeat_and_look_up(client)
        sent.clear()
        assert await client.lookup(served_by_old, [uuid4()]) == {}
        assert sent == [LookupIds]

        printed = await asyncio.to_thread(old.run, "-c", OLD_PROGRAM, cluster.addresses[0], CLIENT_SECRET)
        assert printed.split() == ["False", "True"]
        with context(metadata={"request": 3}):  # a client of 0.6 sends no `own_key`
            timer = Timer("t", timedelta(hours=1), NewEvent.json("Due", id=UUID(int=2)))
            assert (await client.append("old", [], timers=[timer])).duplicate
        assert await client.timers("old") == []
