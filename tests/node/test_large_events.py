"""Events that the limits allow but that are larger than a connection's usual send buffer."""

import os
from dataclasses import replace
from pathlib import Path

import aiohttp
import pytest

from allsource.config.schema import Limits, StorageSettings
from allsource.node.running import RunningNode
from allsource.storage.model.events import BINARY, NewEvent
from tests.support.nodes import Nodes, settings_in

MIB = 1 << 20
LIMITS = Limits(
    event_bytes_max=80 * MIB,
    append_bytes_max=81 * MIB,
    frame_bytes_max=96 * MIB,
    uncommitted_bytes_max=96 * MIB,
)


async def test_the_largest_frame_is_not_mistaken_for_a_stalled_reader(tmp_path: Path) -> None:
    nodes = Nodes(replace(settings_in(tmp_path, 1), limits=LIMITS))
    await nodes.start()
    parts = nodes.running["n1"].parts
    assert parts.server.outgoing_bytes_max >= 2 * LIMITS.frame_bytes_max
    assert parts.links._settings.outgoing_bytes_max >= 2 * LIMITS.frame_bytes_max
    assert parts.links.arriving_bytes == parts.server.arriving_bytes, "nor is one that takes long to arrive"
    await nodes.stop()


@pytest.mark.slow
async def test_an_event_of_eighty_mib_reaches_all_nodes_and_is_read_at_each(tmp_path: Path) -> None:
    """Guards against mistaking the event for 64 MiB of unread data. The leader's links would reconnect
    endlessly and block the partition, and a read at another node would close that node's link."""

    def links(node: RunningNode) -> list[object]:
        return [link.connection for link in node.parts.links._data.values()]

    settings = settings_in(tmp_path, 3, suspicion_timeout_ms=5000)
    nodes = Nodes(replace(settings, limits=LIMITS, storage=StorageSettings(backend="memory")))
    data = os.urandom(80 * MIB - 100)
    async with nodes:
        before = [links(node) for node in nodes.running.values()]
        async with nodes.client() as client:
            await client.append("s", [NewEvent("T", data, encoding=BINARY)], timeout_s=60)
        for node in settings.nodes:
            url = f"http://127.0.0.1:{node.http_port}/v1/streams/s/events?timeout=60s"
            async with (
                aiohttp.ClientSession(headers={"accept": "application/msgpack"}) as http,
                http.get(url) as answer,
            ):
                assert data in await answer.read()
        assert [links(node) for node in nodes.running.values()] == before
