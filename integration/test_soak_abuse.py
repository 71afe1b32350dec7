"""The soak ignores rejections, so it would not notice that its native abuse ends in the handshake."""

import asyncio
from contextlib import suppress

import pytest

from allsource.cli.control.processes import until
from allsource.cli.targets import connect
from allsource.client import NewEvent
from integration.harness import PATIENCE_S, Clusters
from tests.soak import abuse


async def test_the_read_flood_gets_pages(clusters: Clusters, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = await clusters.start(1, partitions=1)
    async with connect(cluster.settings) as client:
        await client.append("stored", [NewEvent.json("Stored", bytes(range(256)).hex())])
    monkeypatch.setattr(abuse, "bombs", list)  # they take seconds to build
    abuser = abuse.Abuser(cluster.settings, seed=1)
    flood = asyncio.create_task(abuser.run(PATIENCE_S, ["read flood"]))
    try:
        await until(lambda: abuser.counts[abuse.FLOOD_BYTES] > 1 << 20, PATIENCE_S, "a MiB of responses")
    finally:
        flood.cancel()
        with suppress(asyncio.CancelledError):
            await flood
