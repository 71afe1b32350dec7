"""The stores that released commits wrote (`make_stores`), and what must be found in them."""

import asyncio
import io
import json
import lzma
import subprocess
import sys
import tarfile
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import cache
from pathlib import Path
from urllib.parse import urlencode

import asyncpg

from allsource.cli.app import run
from allsource.cli.control.cluster import write_config
from allsource.client import Client, Event, NewEvent
from allsource.config.load import load_settings
from allsource.config.schema import Settings, default_cluster_id
from allsource.storage.interface import Storage
from allsource.storage.open import open_storage
from tests.node.users import grant, listed, token_of, write_users
from tests.support.nodes import Nodes

ARCHIVES = Path(__file__).with_name("archives")

SETTINGS = {"cluster_name": "released", "secret": "a-secret-for-the-fixtures", "partitions": 7}
CLUSTERS = {1: ["a"], 2: ["b", "a"], 3: ["c", "a", "b"], 5: ["d", "b", "e", "a", "c"]}
"""Node ids by cluster size. They are not sorted: format 1 placed replicas in the order of the file."""
UNACKNOWLEDGED = "unacknowledged-"
"""The prefix of a stream with one append that only its leader stored."""
BRANCH_TOKEN = token_of("branch").text
"""The token of the user in `config_with_users`."""

DELETED = "order-1"
"""The stream that was deleted between the two backups of `plain`."""

TAGS = {
    "cart-{anna}": "anna",
    "wallet-{anna}": "anna",
    "{anna}": "anna",
    "a{{b}}": "{b",
    "blank-{ }": " ",
    "straße-{ü}": "ü",
}
"""The streams that have a tag."""
RENAMED = {"$cluster": "${$cluster}", "$audit": "${$audit}", "${$audit}": "$${$audit}"}
"""The format-1 streams that have another name in a cluster."""


@cache
def _archive_of(commit: str) -> tarfile.TarFile:
    """Hundreds of tests read each archive, so it is decompressed and indexed once."""
    whole = lzma.decompress((ARCHIVES / f"{commit}.tar.xz").read_bytes())
    return tarfile.TarFile(fileobj=io.BytesIO(whole))


def unpack(commit: str, name: str, into: Path) -> Path:
    """Extract a file or directory of a release's archive, and return its path."""
    archive = _archive_of(commit)
    members = [member for member in archive.getmembers() if f"{member.name}/".startswith(f"{name}/")]
    assert members, f"{commit} has no {name}"
    archive.extractall(into, members, filter="data")
    return into / name


def unpack_copy(commit: str, name: str, into: Path) -> Path:
    """The same for an export or a backup that the release made of one of its stores."""
    return unpack(f"copies/{commit}", name, into)


class Recorded:
    """What a release read from one of its stores, with the tag numbers that the events must have."""

    def __init__(self, commit: str, name: str, *, in_cluster: bool = False) -> None:
        found = json.load(_archive_of(commit).extractfile(f"{name}.json"))
        self.logs = found.get("logs", {})
        self.appends = found["appends"]
        self.events: list[Event] = []
        numbers = Counter()
        for stream, *counters, id_, type_, data, metadata, encoding in found["events"]:
            if tag := TAGS.get(stream):
                numbers[tag] += 1
            stream = RENAMED.get(stream, stream) if in_cluster else stream
            id_, data, metadata = map(bytes.fromhex, (id_, data, metadata))
            self.events.append(Event(stream, *counters, id_, type_, data, metadata, encoding, numbers[tag]))

    def streams(self) -> dict[str, list[Event]]:
        found = {}
        for event in self.events:
            found.setdefault(event.stream, []).append(event)
        return found

    def retry_of(self, append: dict) -> list[tuple[str, list[NewEvent], str]]:
        """The parts of one of `appends`, with the same ids and contents."""
        by_id = {event.id.hex(): event for event in self.events}
        return [
            (by_id[ids[0]].stream, [NewEvent.again(by_id[id_]) for id_ in ids], "exists")
            for _, ids in append["parts"]
        ]


def acknowledged(events: list[Event]) -> list[Event]:
    """Scanned events in the order of `Recorded.events`, without the append that may or may not survive."""
    kept = [event for event in events if not event.stream.startswith(UNACKNOWLEDGED)]
    return sorted(kept, key=lambda event: (event.partition, event.position))


def open_node(node_id: str, **where: object) -> Storage:
    """The storage of a node of a fixture's cluster. `where`: a `data_dir` or a `dsn`."""
    return open_storage(
        backend="postgres" if "dsn" in where else "rocksdb",
        cluster_id=default_cluster_id(SETTINGS["cluster_name"]),
        node_id=node_id,
        partitions=SETTINGS["partitions"],
        **where,
    )


def check_log(storage: Storage, recorded: dict) -> list[list[bytes]]:
    """Compare a node's logs with its entry in `Recorded.logs`. Returns the committed records."""
    assert storage.identity.replica_id == recorded["replica_id"]
    committed = []
    for partition, expected in enumerate(recorded["partitions"]):
        state = storage.load(partition)
        entries = storage.entries(partition, 1, state.last_index, 1 << 30)
        headers = [[e.index, e.term, e.kind, e.first_position, e.count, e.timestamp_us] for e in entries]
        assert {"hard": list(state.hard), "entries": headers} == expected
        assert list(storage.verify(partition)) == []
        committed.append([entry.record for entry in entries[: state.hard.commit]])
    return committed


def contents(directory: Path) -> dict[Path, bytes]:
    """All files below a directory, except the lock."""
    files = [path for path in directory.rglob("*") if path.is_file() and path.name != "LOCK"]
    return {path.relative_to(directory): path.read_bytes() for path in files}


def config_in(directory: Path, *, size: int = 1, partitions: int = 1, **settings: object) -> Path:
    """The config file of the nodes whose data is in this directory, or will be."""
    directory.mkdir(exist_ok=True)
    settings = SETTINGS | {"partitions": partitions, "suspicion_timeout": "3s"} | settings
    return write_config(directory, CLUSTERS[size], **settings)


def config_with_users(directory: Path) -> Path:
    """The config file of one node, with a user whose grants cover only the streams `branch-*`."""
    user = listed("branch", [grant("read", "append", streams="branch-*")])
    users_file = write_users(directory / "users.yaml", user)
    return write_config(directory, CLUSTERS[1], **SETTINGS, auth={"users_file": str(users_file)})


def config_with_namespace(directory: Path) -> Path:
    """The config file of one node, with a namespace for the streams `shop-*`."""
    users_file = write_users(directory / "users.yaml", {"namespace": "shop", "prefixes": ["shop-"]})
    return write_config(directory, CLUSTERS[1], **SETTINGS, auth={"users_file": str(users_file)})


def reach(settings: Settings) -> tuple[str, str, str]:
    """The repository URL, the address and the client secret of a cluster of one node."""
    (node,), secret = settings.nodes, settings.client_secret
    address = f"{node.host}:{node.port}"
    return f"allsource://{address}?{urlencode({'secret': secret})}", address, secret


@asynccontextmanager
async def running(config, *node_ids) -> AsyncIterator[tuple[Nodes, Client]]:
    nodes = Nodes(load_settings(config))
    try:
        await nodes.start(*node_ids)
        await nodes.ready()
        addresses = [f"{node.host}:{node.port}" for node in nodes.settings.nodes]
        async with Client(addresses, secret=nodes.settings.client_secret, timeout_s=60) as client:
            yield nodes, client
    finally:
        await nodes.stop()


async def outcome_of(*arguments):
    line = [sys.executable, "-m", "allsource", *map(str, arguments)]
    return await asyncio.to_thread(subprocess.run, line, capture_output=True, text=True, timeout=120)


async def command(*arguments):
    done = await outcome_of(*arguments)
    assert done.returncode == 0, done.stdout + done.stderr


async def status_of(*words):
    """Faster than `outcome_of`, but only for commands that can run outside the main thread."""
    return await asyncio.to_thread(run, list(map(str, words)))


async def succeed(*words):
    assert await status_of(*words) == 0


async def execute(url, script):
    connection = await asyncpg.connect(url)
    try:
        await connection.execute(script)
    finally:
        await connection.close()


async def fetch(url, query):
    connection = await asyncpg.connect(url)
    try:
        return [tuple(row) for row in await connection.fetch(query)]
    finally:
        await connection.close()
