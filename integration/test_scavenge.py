"""Erased data is found by no read, and after a scavenge in no file of any node."""

import asyncio
import json
from contextlib import closing, suppress
from pathlib import Path
from random import Random

import zstandard

from allsource.client import Client, NewEvent
from allsource.storage.files.directory import claim_existing
from allsource.storage.model.chunks import ZSTD, pack_events
from allsource.storage.model.entry import GAP
from allsource.storage.model.events import BINARY
from allsource.storage.model.partition import partition_of
from allsource.storage.rocksdb.storage import RocksStorage
from integration.harness import CLIENT_SECRET, DEADLINE_S, PATIENCE_S, Clusters, ask, end
from tests.support.checkpoint_commands import allsource
from tests.support.cluster_files import file_of, founded

SEED = 31
CUSTOMER, KEPT, METRICS = "customer-{7}", "order-{7}", "metrics-{7}"
ZSTD_MAGIC = b"\x28\xb5\x2f\xfd"
PIECE = 12


class Markers:
    """A small, a large and a compressed event, each with a marker, and a search of files for them.

    RocksDB's LZ4 leaves most pieces of random data as they are. The search therefore looks for pieces of
    the marker and of the compressed chunk, and also decompresses every zstd frame that it finds.
    """

    def __init__(self, random: Random) -> None:
        self.marker = {
            kind: random.randbytes(24).hex().encode() for kind in ("small", "large", "compressed")
        }
        self.events = [
            NewEvent.json("Small", self.marker["small"].decode()),
            NewEvent("Large", random.randbytes(90_000) + self.marker["large"], encoding=BINARY),
            NewEvent.json(
                "Compressed",
                ["text " * 2000, self.marker["compressed"].decode(), random.randbytes(400).hex()],
            ),
        ]
        (chunk,) = pack_events(self.events[2:])
        assert chunk.codec == ZSTD
        assert self.marker["compressed"] not in chunk.data
        self._pieces = {kind: pieces(marker) for kind, marker in self.marker.items()}
        self._pieces["compressed"] += pieces(chunk.data[-300:-50])

    def within(self, content: bytes) -> set[str]:
        contents = [content]
        for rest in content.split(ZSTD_MAGIC)[1:]:
            with suppress(zstandard.ZstdError):
                contents.append(zstandard.ZstdDecompressor().decompressobj().decompress(ZSTD_MAGIC + rest))
        return {
            kind
            for kind, some in self._pieces.items()
            if any(piece in one for piece in some for one in contents)
        }

    def below(self, directory: Path, pattern: str = "*") -> set[str]:
        found: set[str] = set()
        for path in directory.rglob(pattern):
            with suppress(FileNotFoundError, IsADirectoryError):
                found |= self.within(path.read_bytes())
        return found


def pieces(data: bytes) -> list[bytes]:
    return [data[at : at + PIECE] for at in range(0, len(data) - PIECE + 1, PIECE)]


async def everything_read(cluster, client: Client, exported: Path) -> bytes:
    """The customer's events through the native API, the HTTP API of each running node, and an export."""
    partition = partition_of(CUSTOMER, cluster.settings.partitions)
    events = [
        *(await client.read_stream(CUSTOMER)).events,
        *(await client.read_tag("7")).events,
        *(await client.read_partition(partition)).events,
    ]
    async with client.subscribe(prefix=CUSTOMER) as subscription:
        async for event in subscription:
            events.append(event)
            if event.version == 3:
                break
    seen = [event.data for event in events]
    for node_id in cluster.present:
        for path in (f"streams/{CUSTOMER}", "tags/7", f"partitions/{partition}"):
            if cluster.nodes[node_id].running:
                status, page = await ask(cluster, node_id, f"/v1/{path}/events")
                assert status == 200, page
                seen.append(json.dumps(page).encode())
    done = await allsource("export", exported, "--config", cluster.config)
    assert done.returncode == 0, done.stderr
    return b"".join([*seen, await asyncio.to_thread(exported.read_bytes)])


async def test_erased_data_is_in_no_file_of_a_node_that_was_down_or_joins_later(
    clusters: Clusters, tmp_path: Path
) -> None:
    print("seed", SEED)
    cluster = await founded(clusters, 4, 3, partitions=4, scavenge={"deduplication_window": "0s"})
    config, random = file_of(cluster, "n1", "n2", "n3"), Random(SEED)
    erased, kept = Markers(random), Markers(random)
    directories = {node.id: node.data_dir for node in cluster.settings.nodes}
    every_kind = set(erased.marker)

    async def scavenge() -> tuple[int, dict]:
        done = await allsource("scavenge", "--wait", "--json", "--config", config)
        assert done.stdout, done.stderr
        return done.returncode, {node["node"]: node for node in json.loads(done.stdout)["nodes"]}

    async with Client(cluster.addresses[:3], secret=CLIENT_SECRET, timeout_s=DEADLINE_S) as client:
        for one, other in zip(erased.events, kept.events, strict=True):
            await client.append(CUSTOMER, one)
            await client.append(KEPT, other)
        for number in range(10):
            await client.append(METRICS, NewEvent.json("Measured", number))
        assert erased.within(await everything_read(cluster, client, tmp_path / "before")) == every_kind
        assert (await allsource("checkpoint", "old", "--config", config)).returncode == 0
        for node_id in cluster.present:  # the search can find each marker in flushed files
            database = directories[node_id] / "db"
            assert erased.below(database, "*.sst") | erased.below(database, "*.blob") == every_kind
        assert await end(cluster, "n3") == 0

        for number in range(10):  # n3's log ends inside a gap, or just before one
            await client.append(METRICS, NewEvent.json("Measured", number))
        await client.truncate(METRICS, before=19)
        await client.erase(CUSTOMER)
        read = await everything_read(cluster, client, tmp_path / "after")
        assert (erased.within(read), kept.within(read)) == (set(), every_kind)

        status, nodes = await scavenge()
        assert status == 1
        assert [node_id for node_id, node in nodes.items() if node["problems"]] == ["n3"]
        assert erased.below(directories["n1"] / "db") == set()
        assert erased.below(directories["n3"] / "db") == every_kind

        cluster.start("n3")
        await cluster.ready("n3")
        status, nodes = await scavenge()
        assert status == 1
        for node in nodes.values():
            assert (node["problems"], [one["name"] for one in node["checkpoints"]]) == ([], ["old"])
        assert (await allsource("checkpoint", "remove", "old", "--config", config)).returncode == 0
        assert (await scavenge())[0] == 0
        assert erased.below(cluster.config.parent) == set()

        applied = await allsource("cluster", "apply", cluster.config, "--yes", "--no-wait")
        assert applied.returncode == 0, applied.stderr
        cluster.found("n4")
        cluster.start("n4")
        await cluster.ready("n4")
        for node_id in ("n1", "n2", "n3"):
            assert kept.below(directories[node_id]) == every_kind
        # With three members, n4 has a replica of every partition.
        applied = await allsource("cluster", "apply", file_of(cluster, "n2", "n3", "n4"), "--yes")
        assert applied.returncode == 0, applied.stderr
        await cluster.ended("n1", timeout_s=PATIENCE_S)
        cluster.lose("n1")
        await cluster.caught_up("n4", PATIENCE_S)
        assert [event.version for event in (await client.read_stream(METRICS)).events] == [19, 20]

    assert await end(cluster, "n4") == 0
    assert kept.below(directories["n4"]) == every_kind
    assert erased.below(cluster.config.parent) == set()  # all data directories, and the nodes' logs
    for node_id in ("n2", "n3"):
        assert await end(cluster, node_id) == 0
    for node_id in ("n3", "n4"):
        storage = RocksStorage(claim_existing(directories[node_id], read_only=True), read_only=True)
        with closing(storage):
            partition = partition_of(METRICS, 4)
            assert list(storage.verify(partition)) == []
            assert GAP in {entry.kind for entry in storage.entries(partition, 1, 1 << 40, 1 << 30)}
