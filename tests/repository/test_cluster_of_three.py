"""A repository on three nodes, one of which is stopped during writes and reads."""

import asyncio

from allsource.repository import open_repository
from allsource.storage.model.events import NewEvent
from tests.support.nodes import Nodes
from tests.support.server_fixtures import ready_nodes

STREAMS = [f"s{number}" for number in range(7)]


nodes = ready_nodes(3)


async def test_stopping_a_node_does_not_affect_the_program(nodes: Nodes) -> None:
    settings = nodes.settings
    hosts = ",".join(f"{node.host}:{node.port}" for node in settings.nodes)
    async with open_repository(
        f"allsource://{hosts}?secret={settings.client_secret}&timeout_s=60"
    ) as events:
        stopping = None
        for version in range(30):
            await asyncio.gather(
                *(
                    events.append_to_stream(stream, NewEvent.json("T", version), version)
                    for stream in STREAMS
                )
            )
            if version == 10:
                stopping = asyncio.create_task(nodes.stop("n2"))
        assert stopping is not None
        await stopping
        for stream in STREAMS:
            assert [event.json() for event in await events.read_stream(stream)] == list(range(30))
        assert [info.stream for info in await events.list_streams()] == STREAMS
        assert len([event async for event in events.read_all(types=["T"])]) == 30 * len(STREAMS)
