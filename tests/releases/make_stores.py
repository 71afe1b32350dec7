"""Writes `archives/COMMIT.tar.xz`: small stores written by a released commit, taken from git history.

    python -m tests.releases.make_stores COMMIT...

Run it once for each new release. It never changes an archive that exists. An archive holds:

    repository/, checkpoint/   a RocksDB repository and its checkpoint
    cluster-N/NODE/            the data directories of N nodes after kill -9, each with checkpoints/backup
    postgres-repository.sql    a dump of a PostgreSQL repository
    postgres-cluster.sql       a dump of the schemas of three nodes after kill -9
    NAME.json                  what the release itself read from that store (`programs/write_store.py`)

Since log format 5, it also holds:

    features/, postgres-features.sql     a repository with labels, timers and each kind of deletion
    application/, postgres-application/  a node, and the database of an application with an outbox and a
                                         read model (`programs/use_tables.py`)

Since release 0.6, it also holds:

    commands/, postgres-commands.sql     a repository with snapshots, keys and contexts (`programs/bank.py`)
    node-commands/                       a node with the same, and with scoped snapshots and causes

Since release 0.7, it also holds:

    database.sql     a dump of one database that both programs used as their store: with groups, parked
                     events, an outbox, timers and snapshots

Since release 0.8, it also holds:

    operated/NODE/, operated/backup/     three nodes, of which one is cordoned, and their backup. A stream
                                         was written and deleted after that backup.

Since release 0.13, it also holds:

    team/NODE/     a node with a namespace (`programs/write_team.py`). A label was erased after its
                   checkpoint.
    team.json      that erasure's receipt, and the namespace's size

Since release 0.2, `archives/copies/COMMIT.tar.xz` holds the exports and backups of single nodes:

    plain.json                           what the release read from a node (`programs/write_store.py`)
    plain.jsonl                          its export
    plain/                               since 0.3: two backups, between which a stream was deleted
    node-commands.jsonl, node-commands/  since 0.6: an export and a backup of the store of that name
"""

import asyncio
import itertools
import json
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Callable, Coroutine
from pathlib import Path

from allsource.cli.control.cluster import ClusterProcess, write_config
from allsource.storage.model.partition import partition_of
from tests.releases.builds import (
    FORMAT_1,
    PROGRAMS,
    ROOT,
    WITH_BACKUPS,
    WITH_COMMANDS,
    WITH_CORDONS,
    WITH_DATABASE,
    WITH_EXPORTS,
    WITH_NAMESPACES,
    WITH_TABLES,
    Build,
    build_of,
)
from tests.releases.stores import (
    ARCHIVES,
    BRANCH_TOKEN,
    CLUSTERS,
    DELETED,
    SETTINGS,
    UNACKNOWLEDGED,
    config_with_namespace,
    config_with_users,
    reach,
    unpack,
)
from tests.storage.postgres_server import PostgresServer, find_binaries

PROGRAM = PROGRAMS / "write_store.py"


async def make(build: Build, out: Path) -> None:
    written = build.run(PROGRAM, "repository", f"rocksdb://{out}/repository", out / "checkpoint")
    (out / "repository.json").write_text(written)
    for size in CLUSTERS if build.commit == FORMAT_1 else (3,):
        name = f"cluster-{size}"
        with tempfile.TemporaryDirectory() as scratch:
            (out / f"{name}.json").write_text(await run_cluster(build, Path(scratch), size))
            for node_id in CLUSTERS[size]:
                shutil.move(Path(scratch, node_id), out / name / node_id)
    with PostgresServer() as server, tempfile.TemporaryDirectory() as scratch:
        written = build.run(PROGRAM, "repository", f"{server.dsn}&schema=shop")
        (out / "postgres-repository.json").write_text(written)
        (out / "postgres-repository.sql").write_text(dump(server, "shop"))
        written = await run_cluster(build, Path(scratch), 3, f"{server.dsn}&schema=nodes")
        (out / "postgres-cluster.json").write_text(written)
        (out / "postgres-cluster.sql").write_text(dump(server, "nodes_*"))
        if build.commit in WITH_TABLES:
            await make_features(build, server, out)
        if build.commit in WITH_COMMANDS:
            await make_commands(build, server, out)
    if build.commit in WITH_DATABASE:
        make_database(build, out)
    if build.commit in WITH_CORDONS:
        await make_operated(build, out / "operated")
    if build.commit in WITH_NAMESPACES:
        await make_team(build, out)


async def make_copies(build: Build, out: Path) -> None:
    with tempfile.TemporaryDirectory() as scratch:
        commands = [["export", out / "plain.jsonl"]]
        if build.commit in WITH_BACKUPS:
            backup = ["backup", out / "plain"]
            commands += backup, ["delete", DELETED, "--yes"], backup
        async with build.running(write_config(Path(scratch), CLUSTERS[1], **SETTINGS)) as cluster:
            written = build.run(PROGRAM, "cluster", cluster.settings.client_secret, *cluster.addresses)
            (out / "plain.json").write_text(written)
            for words in commands:
                build.allsource(*words, "--config", cluster.config)
        if build.commit in WITH_COMMANDS:
            config = config_with_users(unpack(build.commit, "node-commands", Path(scratch)))
            async with build.running(config):
                build.allsource("export", out / "node-commands.jsonl", "--config", config)
                build.allsource("backup", out / "node-commands", "--config", config)


async def make_operated(build: Build, out: Path) -> None:
    with tempfile.TemporaryDirectory() as scratch:
        config = write_config(Path(scratch), CLUSTERS[3], **SETTINGS, suspicion_timeout="3s")
        async with build.running(config) as cluster:
            for words in (
                ["append", "kept", "1", "--type", "Noted"],
                ["cluster", "cordon", "b"],
                ["backup", Path(scratch, "backup")],
                ["append", "deleted", "2", "--type", "Noted"],
                ["delete", "deleted", "--yes"],
            ):
                build.allsource(*words, "--config", config)
            await asyncio.sleep(1)  # for the followers to learn the commit indexes
            cluster.kill()
        for name in (*CLUSTERS[3], "backup"):
            shutil.move(Path(scratch, name), out / name)


async def make_team(build: Build, out: Path) -> None:
    with tempfile.TemporaryDirectory() as scratch:
        config = config_with_namespace(Path(scratch))
        async with build.running(config) as cluster:
            build.run(PROGRAMS / "write_team.py", *reach(cluster.settings)[1:])
            build.allsource("checkpoint", "create", "backup", "--config", config)
            line = [*build.command, "erase", "--label", "customer:1", "--yes", "--wait", "--json"]
            erased = await asyncio.to_thread(  # it fails, because the checkpoint has the data
                subprocess.run, [*line, "--config", config], capture_output=True, check=False
            )
            await asyncio.sleep(10)  # for the node to tell its checkpoint, and to report the size
            (shop,) = json.loads(build.allsource("status", "--json", "--config", config))["namespaces"]
            found = {"erasure": json.loads(erased.stdout), "size_bytes": shop["size_bytes"]}
            (out / "team.json").write_text(json.dumps(found))
            cluster.kill()
        shutil.move(cluster.settings.nodes[0].data_dir, out / "team" / CLUSTERS[1][0])


def make_database(build: Build, out: Path) -> None:
    program = "import sys; from tests.releases.programs.bank import on_database; on_database(sys.argv[1])"
    with PostgresServer() as server:
        build.run(PROGRAMS / "use_tables.py", "begin", server.dsn, "", server.dsn)
        (out / "database.json").write_text(build.run("-c", program, f"{server.dsn}&schema=bank", cwd=ROOT))
        (out / "database.sql").write_text(dump(server, "information_schema", "--exclude-schema"))


async def make_features(build: Build, server: PostgresServer, out: Path) -> None:
    for address in (f"rocksdb://{out}/features", f"{server.dsn}&schema=features"):
        build.run(PROGRAMS / "write_timers.py", address)
        build.run(PROGRAMS / "write_deletions.py", address)
    (out / "postgres-features.sql").write_text(dump(server, "features"))
    await run_application(build, out / "application", f"sqlite:///{out}/application/shop.db")
    await run_application(build, out / "postgres-application", server.dsn)
    (out / "postgres-application/shop.sql").write_text(dump(server, "public.*", "--table"))


async def make_commands(build: Build, server: PostgresServer, out: Path) -> None:
    def fill(name: str, *arguments: str) -> None:
        program = "import sys; from tests.releases.programs.bank import main; main(*sys.argv[1:])"
        (out / f"{name}.json").write_text(build.run("-c", program, *arguments, cwd=ROOT))

    fill("commands", f"rocksdb://{out}/commands")
    fill("postgres-commands", f"{server.dsn}&schema=commands")
    (out / "postgres-commands.sql").write_text(dump(server, "commands"))
    with tempfile.TemporaryDirectory() as scratch:
        async with build.running(config_with_users(Path(scratch))) as cluster:
            fill("node-commands", *reach(cluster.settings), BRANCH_TOKEN)
            cluster.kill()
        shutil.move(cluster.settings.nodes[0].data_dir, out / "node-commands" / CLUSTERS[1][0])


async def run_application(build: Build, out: Path, url: str) -> None:
    await asyncio.to_thread(out.mkdir)
    with tempfile.TemporaryDirectory() as scratch:
        async with build.running(write_config(Path(scratch), CLUSTERS[1], **SETTINGS)) as cluster:
            secret = cluster.settings.client_secret
            build.run(PROGRAMS / "use_tables.py", "begin", url, secret, *cluster.addresses)
            cluster.kill()
        shutil.move(cluster.settings.nodes[0].data_dir, out)


async def run_cluster(build: Build, directory: Path, size: int, dsn: str = "") -> str:
    """Fill a cluster, checkpoint it and kill it. Returns the JSON of what it holds."""
    storage = {"storage": {"backend": "postgres", "dsn": dsn}} if dsn else {}
    config = write_config(directory, CLUSTERS[size], **SETTINGS, **storage, suspicion_timeout="3s")
    async with build.running(config) as cluster:
        secret = SETTINGS["secret"] if build.commit == FORMAT_1 else cluster.settings.client_secret
        found = json.loads(build.run(PROGRAM, "cluster", secret, *cluster.addresses))
        await asyncio.sleep(1)  # for the followers to learn the commit indexes
        if not dsn:
            build.allsource("checkpoint", "backup", "--config", config)
        if size > 1:
            await leave_uncommitted_entry(build, cluster, secret)
        cluster.kill()
    settings = cluster.settings
    found["logs"] = {}
    for node in settings.nodes:
        # Read a copy: opening a data directory would recover its write-ahead log.
        place = dsn or shutil.copytree(node.data_dir, directory / f"copy-{node.id}")
        arguments = settings.storage.backend, place, settings.cluster_id, node.id, settings.partitions
        found["logs"][node.id] = json.loads(build.run(PROGRAM, "logs", *arguments))
    return json.dumps(found)


async def leave_uncommitted_entry(build: Build, cluster: ClusterProcess, secret: str) -> None:
    first, *others = cluster.ids
    _, view = await cluster.get(first, "/v1/cluster")
    names = (f"{UNACKNOWLEDGED}{number}" for number in itertools.count())
    owners = [partition["owner"] for partition in view["partitions"]]
    stream = next(name for name in names if owners[partition_of(name, len(owners))] == first)
    line = [*build.python, PROGRAM, "unacknowledged", secret, cluster.addresses[0], stream]
    writer = await asyncio.create_subprocess_exec(*line, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    await writer.stdout.readline()
    for node_id in others:
        cluster.nodes[node_id].pause()
    await writer.communicate(b"\n")
    assert writer.returncode == 0


def dump(server: PostgresServer, pattern: str, of: str = "--schema") -> str:
    """Plain SQL that needs neither psql nor the newest server."""
    line = [find_binaries() / "pg_dump", server.dsn, of, pattern, "--inserts", "--no-owner"]
    lines = subprocess.run(line, capture_output=True, text=True, check=True).stdout.splitlines(True)
    return "".join(line for line in lines if not line.startswith(("\\", "SET transaction_timeout")))


def portable(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    """Leave out RocksDB's text logs, which describe the machine, and the owners of files."""
    if Path(member.name).name.startswith("LOG"):
        return None
    member.uid = member.gid = 0
    member.uname = member.gname = ""
    return member


def record(build: Build, file: Path, maker: Callable[[Build, Path], Coroutine]) -> None:
    if file.exists():
        return
    file.parent.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as out:
        asyncio.run(maker(build, Path(out)))
        with tarfile.open(file, "w:xz", preset=9) as archive:
            for path in sorted(Path(out).iterdir()):
                archive.add(path, path.name, filter=portable)


def main(commits: list[str]) -> None:
    for commit in commits:
        record(build_of(commit), ARCHIVES / f"{commit}.tar.xz", make)
        if commit in WITH_EXPORTS:
            record(build_of(commit), ARCHIVES / "copies" / f"{commit}.tar.xz", make_copies)


if __name__ == "__main__":
    main(sys.argv[1:])
