"""A forced recovery beside running nodes: refused, unless it takes back an earlier recovery."""

import asyncio
import shutil

import pytest

from allsource.cli.app import run
from allsource.cli.control.cluster import write_config
from allsource.client import NewEvent
from allsource.config.load import load_settings
from tests.support.nodes import Nodes, _quiet
from tests.waiting import until

__all__ = ["_quiet"]

pytestmark = pytest.mark.long

STREAM = "/v1/streams/s/events"


async def test_a_node_serves_nothing_of_the_replica_that_it_has_replaced(tmp_path):
    config = write_config(
        tmp_path,
        ["n1", "n2", "n3"],
        cluster_name="twice",
        secret="a-secret-of-this-test",
        insecure=True,
        partitions=1,
        suspicion_timeout="4s",
    )
    nodes = Nodes(load_settings(config))

    async def recover(node_id):
        command = ["unsafe-recover", str(config), "--id", node_id, "--partitions", "0", "--yes"]
        assert await asyncio.to_thread(run, command) == 0
        await nodes.start(node_id)

    try:
        await nodes.start()
        await nodes.settled()
        await nodes.stop("n1")
        async with nodes.client("n2") as client:
            for number in range(8):
                await client.append("s", NewEvent.json("T", number))
        kept = nodes.running["n2"].parts.storage  # a node protects only what it knows to be committed
        await until(lambda: (head := kept.head(0, "s")) and head.index <= kept.load(0).hard.commit)
        await nodes.stop()

        await recover("n1")
        await nodes.start("n2", "n3")
        await nodes.ready("n1")
        await nodes.shows("n2", lambda view: view["partitions"][0]["damaged"])
        member = nodes.running["n1"].parts.participation.member
        member.requests.pages.committed(
            0, 1, member.core.groups[0].commit
        )  # fills the cache, as readers do
        await nodes.stop("n2", "n3")
        await recover("n2")
        await nodes.start("n3")

        storage = nodes.running["n1"].parts.storage
        await until(lambda: (head := storage.head(0, "s")) and head.version == 8)
        await nodes.shows("n1", lambda view: view["partitions"][0]["owner"] == "n1")
        _, page = await nodes.http("n1", STREAM)
        assert [event["data"] for event in page["events"]] == list(range(8))
        assert nodes.running["n1"].parts.participation.member.placement.damage.found == {}
    finally:
        await nodes.stop()


async def test_a_recovery_is_refused_while_a_majority_is_there(tmp_path, capsys):
    config = write_config(
        tmp_path, ["n1", "n2", "n3"], cluster_name="c", secret="a-test-secret", partitions=1, insecure=True
    )
    nodes = Nodes(load_settings(config))

    async def recover(partitions):
        command = [
            "unsafe-recover",
            str(config),
            "--id",
            "n3",
            "--partitions",
            partitions,
            "--lost",
            "none",
        ]
        return await asyncio.to_thread(run, [*command, "--yes"]), capsys.readouterr().err

    try:
        await nodes.start()
        await nodes.settled()
        async with nodes.client() as client:
            await client.append("s", NewEvent.json("T"))
        await nodes.shows("n2", lambda view: view["partitions"][0]["last_position"])
        await nodes.stop("n3")
        for partitions in ("0", "1", "all"):
            status, error = await recover(partitions)
            assert (status, "n1, n2" in error) == (1, True)
        await nodes.stop("n1")
        assert (await recover("0"))[0] == 1, "n2 and n3 are a majority"

        await nodes.stop("n2")
        shutil.rmtree(nodes.settings.node("n2").data_dir)
        await nodes.start("n2")
        assert (await recover("all"))[0] == 0, "a node with an empty directory does not count"
    finally:
        await nodes.stop()
