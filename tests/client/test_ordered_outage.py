"""While a partition is unavailable, every kind of ordered reader waits and says for which."""

import asyncio
from pathlib import Path

import aiohttp
import pytest

from allsource.client import Client, InvalidRequest, NewEvent
from allsource.storage.model.partition import partition_of
from tests.storage.ordering_contract import numbers_in, take
from tests.support.followers import Follower
from tests.support.nodes import Nodes, settings_in
from tests.waiting import until

pytestmark = pytest.mark.long


async def test_readers_wait_for_a_stopped_node_and_then_continue(
    tmp_path: Path, monkeypatch, caplog
) -> None:
    monkeypatch.setattr("allsource.storage.ordered_reader.LATE_S", 0.05)
    async with Nodes(
        settings_in(tmp_path, 3, partitions=3, replication_factor=1, durability="os")
    ) as nodes:
        url = f"http://127.0.0.1:{nodes.settings.node('n1').http_port}"
        async with nodes.client() as client, aiohttp.ClientSession(url) as http:
            streams = {partition_of(f"s{number}", 3): f"s{number}" for number in range(30)}
            owners = [each["owner"] for each in (await client.cluster())["partitions"][:3]]
            lost = owners.index("n3")
            await client.append(streams[lost], NewEvent.json("Cause", 1))
            await client.append(streams[owners.index("n1")], NewEvent.json("Effect", 2))
            await nodes.stop("n3")

            scanning = asyncio.create_task(take(client.scan(ordered=True), 2))
            await until(
                lambda: any(f"partition {lost}:" in record.getMessage() for record in caplog.records)
            )
            async with (
                client.subscribe(ordered=True) as events,
                http.get("/v1/subscribe?ordered=true") as sse,
            ):
                following, follower = asyncio.create_task(take(events, 2)), Follower(sse)
                await until(lambda: events.waiting_for == (lost,))
                while (message := await follower.next()).data != {"partitions": [lost]}:
                    assert message.kind in ("", "waiting")
                for direction in ("forward", "backward"):
                    status, _ = await nodes.http("n1", f"/v1/log?timeout=200ms&direction={direction}")
                    assert status == 503
                assert (scanning.done(), following.done()) == (False, False)

                await nodes.start("n3")
                assert numbers_in(await scanning) == numbers_in(await following) == [1, 2]
                while (message := await follower.next()).data != {"partitions": []}:
                    assert message.kind in ("", "waiting")
                assert await follower.events(2) == [1, 2]


def test_what_cannot_be_ordered_is_rejected() -> None:
    client = Client("127.0.0.1:7101", secret="s" * 32)  # it is never opened
    with pytest.raises(InvalidRequest):
        client.scan_pages(ordered=True)
    with pytest.raises(InvalidRequest):
        client.scan(prefetch_bytes=1 << 20)
