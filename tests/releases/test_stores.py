"""Every store that a released commit wrote opens with all its contents."""

import asyncio
import json
import shutil
import subprocess
import sys
from contextlib import closing
from itertools import count

import asyncpg
import pytest
import yaml

from allsource import open_repository
from allsource.cli.app import run
from allsource.cli.consumers.groups import states_of_groups
from allsource.cli.control.cluster import write_config
from allsource.cli.targets import connect
from allsource.client import Client, NewEvent
from allsource.config.load import load_settings
from allsource.storage.migration.format1 import MIGRATED_FROM
from allsource.storage.migration.progress import Progress
from allsource.storage.model.errors import (
    Corrupt,
    DirectoryInUse,
    DiskFull,
    ForeignDirectory,
    InvalidRequest,
    StorageFault,
    WrongExpectedVersion,
)
from allsource.storage.postgres.storage import PostgresStorage
from allsource.storage.postgres.target import node_target
from tests.releases.builds import (
    FORMAT_1,
    FORMAT_2,
    PREVIOUS,
    PROGRAMS,
    RELEASES,
    alternating,
    build_of,
    oldest_and_newest,
)
from tests.releases.stores import (
    CLUSTERS,
    SETTINGS,
    TAGS,
    Recorded,
    acknowledged,
    check_log,
    command,
    contents,
    execute,
    fetch,
    open_node,
    outcome_of,
    running,
    succeed,
    unpack,
)
from tests.support.nodes import Nodes, _quiet  # noqa: F401
from tests.waiting import until

pytestmark = pytest.mark.long

# -- repositories


async def check_repository(address, recorded):
    async with open_repository(address) as store:
        assert acknowledged([event async for event in store.read_all()]) == recorded.events
        listed = {info.stream: info for info in await store.list_streams(limit=None)}
        assert listed.keys() == recorded.streams().keys()
        for stream, events in recorded.streams().items():
            assert await store.read_stream(stream, limit=None) == events
            info = await store.get_stream_info(stream)
            assert info == listed[stream]
            assert (info.created_at, info.updated_at) == (events[0].timestamp, events[-1].timestamp)
            async with store.subscribe(stream=stream) as subscription:
                assert await anext(aiter(subscription)) == events[0]
        for tag in set(TAGS.values()):
            assert await store.read_tag(tag) == [e for e in recorded.events if TAGS.get(e.stream) == tag]
        for append in recorded.appends:
            again = await store.append(*recorded.retry_of(append))
            assert (again.duplicate, again.first_position) == (True, append["first_position"])
        for stream, events in recorded.streams().items():
            done = await store.append_to_stream(stream, [NewEvent.json("Later")], len(events))
            assert done.partition == events[0].partition
            done = await store.append_to_stream(stream, [NewEvent.json("Later")])
            assert done.streams[0].last_version == len(events) + 2
        assert [event.tag_number for event in await store.read_tag("anna")] == list(range(1, 14))


@pytest.mark.parametrize("name", ["repository", "checkpoint"])
@pytest.mark.parametrize("commit", RELEASES)
async def test_a_rocksdb_repository_opens(commit, name, tmp_path):
    path = unpack(commit, name, tmp_path)
    await check_repository(f"rocksdb://{path}?restore=true", Recorded(commit, "repository"))
    assert run(["verify", "--data-dir", str(path)]) == 0


@pytest.mark.parametrize("commit", RELEASES)
async def test_a_client_opens_a_rocksdb_repository(commit, tmp_path):
    address = f"rocksdb://{unpack(commit, 'repository', tmp_path)}"
    async with Client(address, timeout_s=60) as client:
        assert (
            acknowledged([event async for event in client.scan()]) == Recorded(commit, "repository").events
        )
        assert len((await client._beat("g", "member")).partitions) == 32
        await client.append("new", NewEvent.json("T"), "no_stream", labels=["new"])
    async with open_repository(address) as repository:
        assert len(await repository.read_stream("new")) == 1


@pytest.mark.parametrize("commit", RELEASES)
async def test_a_postgres_repository_opens(commit, load_dump):
    url = await load_dump(commit, "postgres-repository")
    await execute(url, "CREATE VIEW public.report AS SELECT * FROM shop.events")
    before = await fetch(url, "SELECT * FROM report ORDER BY partition_id, position")
    async with open_repository(f"{url}&schema=shop"):
        assert await fetch(url, "SELECT * FROM report ORDER BY partition_id, position") == before
    await open_repository(f"{url}&schema=fresh").migrate()
    migrated, fresh = [set(await fetch(url, _CATALOG.format(schema))) for schema in ("shop", "fresh")]
    assert {name for name, _ in migrated ^ fresh} <= {"events_tag_is_set", "revision"}
    await check_repository(f"{url}&schema=shop", Recorded(commit, "postgres-repository"))


@pytest.mark.parametrize("commit", oldest_and_newest(RELEASES))
async def test_a_client_opens_a_postgres_repository(commit, load_dump):
    url = f"{await load_dump(commit, 'postgres-repository')}&schema=shop"
    async with Client(url, timeout_s=60) as client, open_repository(url) as repository:
        events = [event async for event in client.scan()]
        assert events
        assert sorted(events) == sorted([event async for event in repository.scan()])
        assert len((await client._beat("g", "member")).partitions) == 32
        await client.append("new", NewEvent.json("T"), "no_stream", labels=["new"])


@pytest.mark.parametrize("commit", oldest_and_newest(RELEASES))
async def test_a_postgres_repository_can_be_deleted_from(commit, load_dump):
    url = await load_dump(commit, "postgres-repository")
    await execute(url, "CREATE VIEW public.report AS SELECT * FROM shop.partition_stats")
    async with open_repository(f"{url}&schema=shop") as store:
        first, *others = [info for info in await store.list_streams() if info.stream[0] != "$"]
        await store.erase(first.stream)
        for info in others:
            await store.delete(info.stream)
        await store.scavenge()
        left = [event async for event in store.read_all() if event.stream[0] != "$"]
    assert others
    assert [(one.stream, one.erased) for one in left] == [(first.stream, True)] * first.current_version


async def test_marks_of_format_2_are_kept(load_dump, tmp_path):
    url = await load_dump(FORMAT_2, "postgres-repository")
    for address in (f"{url}&schema=shop", f"rocksdb://{unpack(FORMAT_2, 'repository', tmp_path)}"):
        async with open_repository(address) as store:
            assert await store.get_mark(3, "reader") == ("reader", 7, 2)


@pytest.mark.parametrize(
    ("stored", "value"),
    [
        (b'{"1":"a","null":{"2.5":true}}', {"1": "a", "null": {"2.5": True}}),
        (rb'["\u00e9","\ud800"]', ["é", "\ud800"]),
    ],
)
def test_json_that_format_1_stored_is_decoded(stored, value):
    assert Recorded(FORMAT_1, "repository").events[0]._replace(data=stored).json() == value


async def test_a_checkpoint_inside_a_migrated_node_opens_as_a_repository(tmp_path):
    directory = unpack(FORMAT_1, "cluster-1", tmp_path) / "a"
    before = contents(directory / "checkpoints")
    open_node("a", data_dir=directory).close()
    assert contents(directory / "checkpoints") == before
    address, recorded = f"rocksdb://{directory}/checkpoints/backup", Recorded(FORMAT_1, "cluster-1")
    async with open_repository(address) as store:
        assert acknowledged([event async for event in store.read_all()]) == recorded.events
    assert contents(directory / "checkpoints") == before
    await check_repository(f"{address}?restore=true", recorded)


# -- the storage of nodes


@pytest.mark.parametrize("name", ["cluster-3", "postgres-cluster"])
@pytest.mark.parametrize("commit", RELEASES)
async def test_nodes_keep_their_logs_and_votes(commit, name, tmp_path, request):
    recorded = Recorded(commit, name)
    if name == "cluster-3":
        places = {node: {"data_dir": unpack(commit, name, tmp_path) / node} for node in CLUSTERS[3]}
    else:
        url = await request.getfixturevalue("load_dump")(commit, name)
        places = {node: {"dsn": f"{url}&schema=nodes"} for node in CLUSTERS[3]}
    logs = []
    for node, place in places.items():
        with closing(open_node(node, **place)) as storage:
            logs.append(check_log(storage, recorded.logs[node]))
            assert storage.get_meta(MIGRATED_FROM) == (b"1" if commit == FORMAT_1 else None)
            for peer in places.keys() - {node}:
                assert json.loads(storage.get_meta(f"peer/{peer}"))[0] == recorded.logs[peer]["replica_id"]
    assert logs[0] == logs[1] == logs[2], "all replicas have the same bytes"
    leader = recorded.logs[CLUSTERS[3][0]]["partitions"]
    assert any(len(log["entries"]) > log["hard"][2] for log in leader), (
        "the fixture has an uncommitted tail"
    )


# -- clusters


async def check_cluster(client, recorded):
    assert acknowledged([event async for event in client.scan()]) == recorded.events
    streams = recorded.streams()
    assert streams.keys() <= {info.stream for info in await client.list_streams(limit=None)}
    for stream, events in streams.items():
        assert [event async for event in client.stream(stream)] == events
    assert list((await client.read_tag("anna")).events) == [
        event for event in recorded.events if TAGS.get(event.stream) == "anna"
    ]
    for append in recorded.appends:
        again = await client.append_many(recorded.retry_of(append))
        assert again.first_position == append["first_position"]
        if not again.duplicate:  # a call that had to repeat its request, as after a change of the leader
            again = await client.append_many(recorded.retry_of(append))
        assert (again.duplicate, again.first_position) == (True, append["first_position"])


def restore_config(directory):
    directory.mkdir()
    return write_config(directory, ["x"], **{**SETTINGS, "cluster_name": "restored"})


@pytest.mark.process
@pytest.mark.parametrize("size", CLUSTERS)
async def test_a_killed_format_1_cluster_starts_on_this_version(size, tmp_path):
    name = f"cluster-{size}"
    recorded = Recorded(FORMAT_1, name, in_cluster=True)
    config = write_config(unpack(FORMAT_1, name, tmp_path), sorted(CLUSTERS[size]), **SETTINGS)
    async with running(config) as (_, client):
        await check_cluster(client, recorded)
        for partition, found in enumerate((await client.cluster())["partitions"]):
            holders = {
                node for node, log in recorded.logs.items() if log["partitions"][partition]["entries"]
            }
            assert set(found["replicas"]) == holders
        for append in recorded.appends:
            stream, events, _ = recorded.retry_of(append)[0]
            page = await client.read_stream(stream, limit=1000, consistency="local", token=append["token"])
            assert events[-1].id in {event.id for event in page.events}
        for stream, events in recorded.streams().items():
            await client.append(stream, NewEvent.json("Later"), len(events))
    async with running(config) as (_, client):
        assert (await client.read_stream("order-0", backward=True)).events[0].type == "Later"


@pytest.mark.parametrize(("commit", "name"), alternating(RELEASES[1:], "cluster-3", "postgres-cluster"))
async def test_a_killed_cluster_starts_on_this_version(commit, name, tmp_path, load_dump):
    if name == "cluster-3":
        config = write_config(unpack(commit, name, tmp_path), CLUSTERS[3], **SETTINGS)
    else:
        storage = {"backend": "postgres", "dsn": f"{await load_dump(commit, name)}&schema=nodes"}
        config = write_config(tmp_path, CLUSTERS[3], **SETTINGS, storage=storage)
    async with running(config) as (_, client):
        await check_cluster(client, Recorded(commit, name))


@pytest.mark.process
@pytest.mark.parametrize("is_migrated", [False, True])
async def test_a_format_1_node_below_the_current_directory_is_refused_until_it_is_moved(
    is_migrated, tmp_path, monkeypatch
):
    """Release 0.1 resolved a relative `data_dir` against the current directory. Releases up to 0.12 went on
    using that place, and left the file MIGRATED there."""
    monkeypatch.chdir(unpack(FORMAT_1, "cluster-1", tmp_path))
    if is_migrated:
        open_node("a", data_dir="a").close()
        (tmp_path / "cluster-1/a/MIGRATED").touch()
    (folder := tmp_path / "etc").mkdir()
    config = write_config(folder, CLUSTERS[1], **SETTINGS)
    keys = yaml.safe_load(config.read_text())
    keys["nodes"][0]["data_dir"] = "a"
    config.write_text(yaml.safe_dump(keys))
    for words in (["node", config, "--id", "a"], ["launch", config]):
        refused = await outcome_of(*words)
        assert (refused.returncode, (folder / "a").exists()) == (73, False), refused.stderr
    (move,) = [line for line in refused.stderr.splitlines() if " mv " in line]
    await asyncio.to_thread(subprocess.run, move, shell=True, check=True)
    async with running(config) as (_, client):
        await check_cluster(client, Recorded(FORMAT_1, "cluster-1", in_cluster=True))


async def test_the_only_survivor_of_a_format_1_cluster_is_recovered(tmp_path):
    directory = unpack(FORMAT_1, "cluster-2", tmp_path)
    config = write_config(directory, CLUSTERS[2], **SETTINGS)
    await command("unsafe-recover", config, "--id", "b", "--lost", "a", "--partitions", "all", "--yes")
    async with running(config, "b") as (_, client):
        await check_cluster(client, Recorded(FORMAT_1, "cluster-2", in_cluster=True))


async def test_a_format_1_postgres_cluster_starts_on_this_version(load_dump, tmp_path):
    url = await load_dump(FORMAT_1, "postgres-cluster")
    recorded = Recorded(FORMAT_1, "postgres-cluster", in_cluster=True)
    storage = {"backend": "postgres", "dsn": f"{url}&schema=nodes"}
    async with running(write_config(tmp_path, CLUSTERS[3], **SETTINGS, storage=storage)) as (_, client):
        await check_cluster(client, recorded)
        await client.append("cart-{anna}", NewEvent.json("Later"), expected_tag=7)
    rows = await fetch(
        url,
        "SELECT stream_id, version, coalesce(tag_number, 0) FROM nodes_a.events"
        " WHERE partition_id < 7 AND event_type NOT IN ('Later', 'Lost') ORDER BY partition_id, position",
    )
    assert rows == [(event.stream, event.version, event.tag_number) for event in recorded.events]


async def test_a_migrated_cluster_replaces_a_member_and_is_restored(tmp_path):
    recorded = Recorded(FORMAT_1, "cluster-3", in_cluster=True)
    directory = unpack(FORMAT_1, "cluster-3", tmp_path)
    wider = write_config(directory, [*CLUSTERS[3], "new"], **SETTINGS).rename(directory / "wider.yaml")
    keys = yaml.safe_load(wider.read_text())
    config = directory / "cluster.yaml"
    config.write_text(yaml.safe_dump({**keys, "nodes": keys["nodes"][:3]}))
    config.chmod(0o600)
    async with running(config) as (nodes, client):
        nodes.settings = load_settings(wider)
        await nodes.start("new")
        await nodes.ready("new")
        await command("cluster", "remove", "b", "--yes", "--config", wider)
        await nodes.stop("b")
        await check_cluster(client, recorded)
        await command("checkpoint", "later", "--config", wider, "--on", "a", "--on", "c", "--on", "new")
    restored = restore_config(tmp_path / "restored")
    await command("restore", *directory.glob("*/checkpoints/later"), "--into", restored)
    async with running(restored) as (_, client):
        await check_cluster(client, recorded)


async def test_streams_with_reserved_names_are_delivered_exported_and_imported(tmp_path):
    recorded = Recorded(FORMAT_1, "cluster-1", in_cluster=True)
    config = write_config(unpack(FORMAT_1, "cluster-1", tmp_path), CLUSTERS[1], **SETTINGS, insecure=True)
    export, handled = tmp_path / "events.jsonl", []

    async def handle(event, context):
        handled.append(event)

    async with running(config) as (nodes, client):
        async with client.subscribe(stream="$settings") as subscription:
            assert await anext(aiter(subscription)) == recorded.streams()["$settings"][0]
        status, page = await nodes.http("a", "/v1/streams/$settings/events")
        assert (status, len(page["events"])) == (200, len(recorded.streams()["$settings"]))
        assert await states_of_groups(client) == [], "`$group/old` is an application's stream"
        consumer = client.consumer("everything")(handle)
        consuming = asyncio.create_task(consumer.run())
        await until(lambda: len(handled) >= len(recorded.events))
        consumer.stop()
        await consuming
        assert acknowledged(handled) == recorded.events
        await command("export", export, "--config", config)
        await command("import", export, "--new-times", "--again", "--config", config)
        assert await client.list_streams(prefix="_") == []
        body = {"events": [{"type": "Later", "data": 1}], "expected_version": "exists"}
        assert (await nodes.http("a", "/v1/streams/$settings/events", body))[0] == 201
        for system_or_missing in ("$cluster", "$audit", "$missing"):
            for expected in ("any", "no_stream", "exists", 1):
                with pytest.raises((InvalidRequest, WrongExpectedVersion)):
                    await client.append(system_or_missing, NewEvent.json("Forged"), expected)
    other = restore_config(tmp_path / "other")
    async with running(other) as (_, client):
        await command("import", export, "--new-times", "--config", other)
        imported = {event.id: event.stream async for event in client.scan()}
        assert {event.id for event in recorded.events} <= imported.keys()
        assert imported[recorded.streams()["$settings"][0].id] == "_settings"


@pytest.mark.parametrize("changed", [{"nodes": ["a", "b", "z"]}, {"replication_factor": 1}])
async def test_a_file_of_another_shape_is_refused_until_it_is_corrected(changed, tmp_path):
    directory = unpack(FORMAT_1, "cluster-3", tmp_path)
    keys = {**SETTINGS, "nodes": CLUSTERS[3], **changed}
    with pytest.raises(StorageFault, match="cluster apply"):
        await Nodes(load_settings(write_config(directory, keys.pop("nodes"), **keys))).start("a")
    async with running(write_config(directory, CLUSTERS[3], **SETTINGS)) as (_, client):
        await check_cluster(client, Recorded(FORMAT_1, "cluster-3", in_cluster=True))


@pytest.mark.parametrize(("commit", "size"), [(FORMAT_1, 5), *((commit, 3) for commit in RELEASES[1:])])
async def test_checkpoints_are_verified_and_restored_without_a_change(commit, size, tmp_path):
    directory = unpack(commit, f"cluster-{size}", tmp_path)
    before = contents(directory)
    checkpoints = sorted(directory.glob("*/checkpoints/backup"))
    await succeed("verify", "--data-dir", checkpoints[0])
    await succeed("verify", "--data-dir", directory / "a")
    config = restore_config(tmp_path / "restored")
    options = [] if (checkpoints[0] / "CUT").exists() else ["--all-events"]
    await succeed("restore", *checkpoints, "--into", config, *options)
    assert contents(directory) == before
    shutil.rmtree(directory)
    async with running(config) as (_, client):
        await check_cluster(client, Recorded(commit, f"cluster-{size}", in_cluster=True))


# -- PostgreSQL: the migration is one transaction

_CATALOG = """
    SELECT relname || '.' || attname, format_type(atttypid, atttypmod) || attnotnull || attcollation
    FROM pg_attribute JOIN pg_class c ON c.oid = attrelid
    WHERE relnamespace = '{0}'::regnamespace AND attnum > 0 AND NOT attisdropped
    UNION ALL SELECT conname, replace(pg_get_constraintdef(oid), '{0}.', '') FROM pg_constraint
    WHERE connamespace = '{0}'::regnamespace AND contype <> 'n'
    UNION ALL SELECT indexname, replace(indexdef, '{0}.', '') FROM pg_indexes WHERE schemaname = '{0}'
    UNION ALL SELECT proname, prosrc FROM pg_proc WHERE pronamespace = '{0}'::regnamespace
    UNION ALL SELECT tgname, '' FROM pg_trigger WHERE tgrelid = '{0}.events'::regclass AND NOT tgisinternal
    UNION ALL SELECT name, version::text FROM {0}.allsource_migrations
"""


async def test_a_migrated_schema_equals_a_new_one_and_refuses_rows_without_a_tag(load_dump):
    url = await load_dump(FORMAT_1, "postgres-repository")
    for schema in ("shop", "fresh"):
        async with open_repository(f"{url}&schema={schema}"):
            pass
    migrated, fresh = [set(await fetch(url, _CATALOG.format(schema))) for schema in ("shop", "fresh")]
    assert [name for name, _ in migrated ^ fresh] == ["events_tag_is_set"]
    with pytest.raises(asyncpg.CheckViolationError):
        await execute(url, "UPDATE shop.events SET tag = NULL, tag_number = NULL WHERE tag = 'anna'")


async def test_a_failure_after_any_step_leaves_the_schema_unchanged(load_dump, monkeypatch):
    url = await load_dump(FORMAT_1, "postgres-cluster")
    before = set(await fetch(url, _CATALOG.format("nodes_c")))
    advance = Progress.advance
    for failing in count():
        steps = count()

        def fail(progress, done, steps=steps, failing=failing):
            if next(steps) == failing:
                raise asyncpg.DiskFullError("could not extend file")
            advance(progress, done)

        monkeypatch.setattr(Progress, "advance", fail)
        try:
            storage = open_node("c", dsn=f"{url}&schema=nodes")
            break
        except DiskFull:
            assert set(await fetch(url, _CATALOG.format("nodes_c"))) == before
    with closing(storage):
        assert failing > SETTINGS["partitions"]
        check_log(storage, Recorded(FORMAT_1, "postgres-cluster").logs["c"])


async def test_a_schema_that_is_corrupt_foreign_or_in_use_is_not_migrated(load_dump):
    url = await load_dump(FORMAT_1, "postgres-cluster")
    before = set(await fetch(url, _CATALOG.format("nodes_c")))
    with pytest.raises(ForeignDirectory):
        async with open_repository(f"{url}&schema=nodes_c"):
            pass
    old_node = await asyncpg.connect(url)
    await old_node.execute("SELECT pg_advisory_lock(hashtextextended('allsource node nodes_c', 0))")
    ((cluster_id,),) = await fetch(url, "SELECT cluster_id FROM nodes_c.store")
    target = node_target(f"{url}&schema=nodes", "c")
    with pytest.raises(DirectoryInUse):
        PostgresStorage(target, cluster_id=cluster_id, node_id="c", partition_count=7, lock_timeout_s=0)
    await old_node.close()
    await execute(url, "UPDATE nodes_c.log SET record = record || 'x' WHERE log_index = 3")
    with pytest.raises(Corrupt, match="cluster replace"):
        open_node("c", dsn=f"{url}&schema=nodes")
    assert set(await fetch(url, _CATALOG.format("nodes_c"))) == before


# -- the rollback to the previous release

_READ_AND_APPEND = """
import asyncio, sys
from allsource import NewEvent, open_repository

async def main():
    async with open_repository(sys.argv[1]) as store:
        for stream in sys.argv[2:]:
            await store.append(stream, NewEvent.json("Later"), labels=["later"])
        print(*sorted([(*event, event.labels) async for event in store.read_all()]), sep="\\n")
        print([event.stream async for event in store.find(["later"])].count("rolled-back"))
        print(await store.timers("order-1"))

asyncio.run(main())
"""


async def python(*arguments):
    line = [sys.executable, *map(str, arguments)]
    return await asyncio.to_thread(subprocess.check_output, line, text=True, timeout=240)


@pytest.mark.process
@pytest.mark.parametrize("is_migrated", [False, True], ids=["new", "migrated"])
@pytest.mark.parametrize("backend", ["rocksdb", "postgres"])
async def test_the_previous_release_continues_a_store_of_this_one(
    backend, is_migrated, load_dump, tmp_path
):
    if backend == "rocksdb":
        address = f"rocksdb://{unpack(FORMAT_1, 'repository', tmp_path) if is_migrated else tmp_path}"
    else:
        url = await load_dump(FORMAT_1, "postgres-repository")
        address = f"{url}&schema={'shop' if is_migrated else 'new'}"
    await python(PROGRAMS / "write_timers.py", address)
    await python(PROGRAMS / "write_deletions.py", address)
    previous, ours = build_of(PREVIOUS), await python("-c", _READ_AND_APPEND, address, "upgraded")
    assert previous.run("-c", _READ_AND_APPEND, address) == ours
    theirs = previous.run("-c", _READ_AND_APPEND, address, "rolled-back")
    assert await python("-c", _READ_AND_APPEND, address) == theirs != ours


@pytest.mark.process
async def test_the_previous_release_runs_a_node_that_this_one_has_migrated(tmp_path):
    config = write_config(unpack(FORMAT_1, "cluster-1", tmp_path), CLUSTERS[1], **SETTINGS)
    async with running(config):
        pass
    async with build_of(PREVIOUS).running(config) as cluster, connect(cluster.settings) as client:
        recorded = Recorded(FORMAT_1, "cluster-1", in_cluster=True)
        assert acknowledged([event async for event in client.scan()]) == recorded.events
