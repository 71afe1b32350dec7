"""A bit flips on a disk, and the node repairs itself from its peers without operator action."""

from pathlib import Path
from random import Random

from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.drill.readback import read_back
from integration.harness import PATIENCE_S, Clusters, ask, end, wait_for
from tests.support.checkpoint_commands import allsource

EVENTS = 40


def flip_a_bit_of_the_events(data_dir: Path) -> None:
    """Flip a bit in the middle of the largest blob file, which contains only events."""
    blob = max((data_dir / "db").glob("*.blob"), key=lambda file: file.stat().st_size)
    raw = bytearray(blob.read_bytes())
    raw[len(raw) // 2] ^= 0x40
    blob.write_bytes(raw)


async def fill(cluster: ClusterProcess) -> None:
    """Events that do not compress, in many partitions."""
    random = Random(7)
    for number in range(EVENTS):
        events = [{"type": "T", "data": random.randbytes(3000).hex()} for _ in range(20)]
        body = {"expected_version": "no_stream", "events": events}
        assert (await ask(cluster, "n1", f"/v1/streams/s{number}/events", body))[0] == 201


async def test_a_corrupt_block_is_detected_and_repaired_from_peers(clusters: Clusters) -> None:
    # No scrub may run before the bit flips, because the next pass would be a day later.
    cluster = await clusters.start(3, storage={"scrub_bytes_per_s": "0B"})
    await fill(cluster)
    await cluster.caught_up("n2")
    made = await allsource(
        "checkpoint", "--config", cluster.config, "flushes", "--on", "n2"
    )  # to table files
    assert made.returncode == 0, made.stderr
    assert await end(cluster, "n2") == 0
    data_dir = cluster.settings.node("n2").data_dir
    flip_a_bit_of_the_events(data_dir)
    cluster.config.write_text(cluster.config.read_text().replace("per_s: 0B", "per_s: 4MiB"))
    cluster.start("n2")

    async def is_found() -> bool:
        return "a partition is damaged" in cluster.log("n2")

    async def assert_repaired() -> bool:
        return "all damaged blocks were replaced" in cluster.log("n2")

    await wait_for(cluster, is_found, "the scrub to find the damage")
    await wait_for(cluster, assert_repaired, "the damaged file to be replaced")
    assert not (data_dir / "DAMAGED").exists()
    assert "move the directory away" not in cluster.log("n2"), "while it repairs itself"
    await cluster.ready("n2")
    await cluster.caught_up("n2", PATIENCE_S)
    assert (await read_back(cluster)).faults == []
    assert await end(cluster, "n2") == 0
    whole = await allsource("verify", cluster.config, "--id", "n2")
    assert whole.returncode == 0, whole.stdout


async def test_a_store_that_cannot_be_opened_is_replaced_as_the_error_advises(clusters: Clusters) -> None:
    cluster = await clusters.start(3)
    await fill(cluster)
    assert await end(cluster, "n2") == 0
    data_dir = cluster.settings.node("n2").data_dir
    (data_dir / "db" / "CURRENT").write_text("no manifest\n")
    cluster.start("n2")
    await cluster.ended("n2", timeout_s=PATIENCE_S)
    assert "move the directory away, run `allsource cluster replace ID`" in cluster.log("n2")
    data_dir.rename(data_dir.with_name("n2.damaged"))
    made = await allsource("cluster", "replace", "n2", "--yes", "--no-wait", "--config", cluster.config)
    assert made.returncode == 0, made.stderr
    cluster.start("n2")
    await cluster.settled()
    assert (await read_back(cluster)).faults == []
