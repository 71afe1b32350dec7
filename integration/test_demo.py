"""`allsource launch --demo` with real nodes."""

import asyncio
import os
import signal

from allsource.cli.launch import demo
from allsource.cli.targets import connect
from allsource.client.consuming.retry import persist
from allsource.config.load import load_settings
from integration.harness import PATIENCE_S, Clusters, enable_tls, shell
from tests.examples import README, fenced
from tests.node.users import grant, listed, write_users
from tests.support.command_line import launched


async def test_the_demo_survives_a_killed_node_with_tls_and_users_and_can_be_removed(
    clusters: Clusters, tmp_path
) -> None:
    users = tmp_path / "users.yaml"
    write_users(users, listed("reader", [grant("read", streams="*")]))
    config = await enable_tls(clusters.config(3, partitions=4, auth={"users_file": str(users)}))

    async def more_orders(client) -> None:
        async def count() -> int:
            return len(await persist(lambda: client.list_streams(prefix=demo.ORDERS)))

        before = await count()
        async with asyncio.timeout(PATIENCE_S):
            while await count() < before + 4:  # noqa: ASYNC110
                await asyncio.sleep(0.2)

    async with launched(config, "--demo") as launch:
        await launch.until(lambda: bool(launch.told("advice")), "the demo to start")
        async with connect(load_settings(config)) as client:
            await more_orders(client)
            os.kill(launch.told("started", "n1")[0]["pid"], signal.SIGKILL)
            await more_orders(client)
        launch.process.send_signal(signal.SIGINT)
        assert await launch.ended() == 0
        assert await launch.process.stderr.read() == b""
        assert len(launch.told("advice")) == 1

    async with launched(config) as launch:
        await launch.until(lambda: bool(launch.told("ready")), "the cluster to be ready")
        removal = fenced((README.parent / "docs/demo.md").read_text(), "sh")[-1]
        await shell(f"set -e\n{removal}", config.parent, ALLSOURCE_CONFIG=str(config))
        async with connect(load_settings(config)) as client:
            assert await client.list_streams(prefix=demo.PREFIX) == []
            assert await client.group(demo.GROUP).parked() == []
