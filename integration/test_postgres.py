"""A cluster that stores its logs in PostgreSQL: the drill, and what SQL queries show afterwards."""

import asyncio
import json
import os
import signal
import subprocess
from pathlib import Path
from random import Random
from secrets import token_hex
from typing import Any

import asyncpg
import pytest

from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.drill.rounds import KILL, run_round
from allsource.client import Client, NewEvent
from allsource.config.admin_key import signed_headers
from allsource.node.replica.exit import EXIT_UNAVAILABLE
from integration.harness import CLIENT_SECRET, PATIENCE_S, Clusters, append_body, ask, faults, written_to
from tests.storage.postgres_server import PostgresServer
from tests.support.command_line import ALLSOURCE, allsource
from tests.support.postgres import files_with, marked
from tests.support.samples import slow_after

SEED = 20260801
HEALTH = "SELECT health_status, count(*) FROM {}.stream_health GROUP BY 1"
COPIED = """
    SELECT (SELECT count(*) FROM {0}.events) = (SELECT sum(event_count) FROM {0}.log),
           (SELECT sum(total_events) FROM {0}.partition_stats)
"""
NUMBERED = """
    SELECT count(*) > 0 AND bool_and(before = tag_number - 1 AND earlier < position),
           md5(string_agg(id::text || tag || tag_number, ',' ORDER BY tag, tag_number))
    FROM (SELECT id, tag, tag_number, position,
                 lag(tag_number, 1, 0::bigint) OVER (PARTITION BY tag ORDER BY tag_number) AS before,
                 lag(position, 1, 0::bigint) OVER (PARTITION BY tag ORDER BY tag_number) AS earlier
          FROM {}.events WHERE tag IS NOT NULL) AS numbered
"""


async def test_nodes_on_postgres_survive_the_drill_and_it_leaves_no_schema(
    clusters: Clusters, server: PostgresServer
) -> None:
    config = clusters.config(3, partitions=16, storage={"backend": "postgres", "dsn": server.dsn})
    done = await asyncio.to_thread(
        allsource, "drill", "kill-node", "--config", config, "--rounds", "2", "--json"
    )
    assert done.returncode == 0, done.stdout + done.stderr
    report = json.loads(done.stdout)
    assert (report["ok"], report["faults"], report["storage"]) == (True, [], "postgres")
    assert len(report["rounds"]) == 2
    assert report["writes"]["acknowledged"] > 100
    assert await _drilled(server) == []


@pytest.mark.parametrize("number", slow_after(1, [signal.SIGINT, signal.SIGTERM]))
async def test_an_interrupted_drill_leaves_nothing(
    clusters: Clusters, server: PostgresServer, number: signal.Signals, tmp_path: Path
) -> None:
    config = clusters.config(3, storage={"backend": "postgres", "dsn": server.dsn})
    place = tmp_path / "place"
    place.mkdir()
    drill = await asyncio.create_subprocess_exec(
        *ALLSOURCE, "drill", "kill-node", "--config", str(config), "--rounds", "1000",
        stderr=subprocess.PIPE, stdout=subprocess.PIPE, env={**os.environ, "TMPDIR": str(place)},
    )  # fmt: skip
    assert drill.stderr is not None
    try:
        async with asyncio.timeout(PATIENCE_S):
            while b"round 1/" not in (line := await drill.stderr.readline()):
                assert line, "the drill ended by itself"
        assert len(await _drilled(server)) == 3
    finally:  # a drill that is left running would also fail the next tests
        if drill.returncode is None:
            drill.send_signal(number)
        out, err = await asyncio.wait_for(drill.communicate(), PATIENCE_S)
    assert (drill.returncode, out) == (130, b""), err
    assert b"Traceback" not in err
    assert await _drilled(server) == []
    assert list(place.iterdir()) == []


async def _drilled(server: PostgresServer) -> list[str]:
    """The schemas in the server that belong to drills."""
    connection = await asyncpg.connect(server.dsn)
    try:
        rows = await connection.fetch("SELECT schema_name FROM information_schema.schemata")
    finally:
        await connection.close()
    return sorted(row[0] for row in rows if row[0].startswith("drill_"))


async def test_sql_shows_what_was_committed_also_after_kills(
    clusters: Clusters, server: PostgresServer
) -> None:
    cluster = await clusters.start(3, storage={"backend": "postgres", "dsn": server.dsn})
    async with written_to(cluster, SEED) as writers:
        await run_round(1, KILL, cluster, writers, Random(SEED), victims=1)
    assert await faults(cluster, writers.history) == []
    assert await cluster.stop() == []
    connection = await asyncpg.connect(server.dsn)
    try:
        schemas = [f"allsource_{node_id}" for node_id in cluster.ids]
        shown = [await _shown(connection, schema) for schema in schemas]
        tags = [tuple(await connection.fetchrow(NUMBERED.format(schema))) for schema in schemas]
    finally:
        await connection.close()
    # What is left is committed to the last entry, and was copied before the nodes ended.
    assert [statuses for statuses, _, _ in shown] == [{"HEALTHY"}] * 3
    assert all(whole for _, whole, _ in shown)
    assert len({events for _, _, events in shown}) == 1
    assert [gapless for gapless, _ in tags] == [True] * 3
    assert len({numbers for _, numbers in tags}) == 1


async def test_scavenging_removes_erased_data_from_the_tables_and_their_files(
    clusters: Clusters, server: PostgresServer
) -> None:
    cluster = await clusters.start(3, storage={"backend": "postgres", "dsn": server.dsn})
    gone, kept = token_hex(12), token_hex(12)
    async with Client(cluster.addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S) as client:
        for stream, marker in (("erased", gone), ("deleted", gone), ("kept", kept)):
            for event in marked(marker):
                await client.append(stream, event)
        assert "log" in files_with(server, gone)
        await client.erase("erased")
        await client.delete("deleted")
        done = await asyncio.to_thread(allsource, "scavenge", "--wait", "--config", cluster.config)
        assert done.returncode == 0, done.stdout + done.stderr
        assert files_with(server, gone) == set()
        assert {"events", "log"} <= files_with(server, kept)
        assert (await client.append("deleted", NewEvent.json("Again"))).streams[0].first_version == 4
    assert await cluster.stop() == []


async def test_sql_shows_the_newest_event_while_nobody_appends(
    clusters: Clusters, server: PostgresServer
) -> None:
    """The tables are updated at each sync, and nothing else triggers one."""
    cluster = await clusters.start(1, storage={"backend": "postgres", "dsn": server.dsn})
    connection = await asyncpg.connect(server.dsn)
    query = f"SELECT count(*) FROM allsource_{cluster.ids[0]}.events WHERE stream_id = 'greetings'"
    try:
        async with Client(cluster.addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S) as client:
            for count in range(1, 6):  # the cluster's startup writes may sync the first ones
                await client.append("greetings", NewEvent("Greeted", b"{}"))
                async with asyncio.timeout(PATIENCE_S):
                    while await connection.fetchval(query) < count:  # noqa: ASYNC110 - of another program
                        await asyncio.sleep(0.05)
    finally:
        await connection.close()


async def _shown(connection: Any, schema: str) -> tuple[set[str], bool, int]:
    statuses = {row[0] for row in await connection.fetch(HEALTH.format(schema))}
    return (statuses, *(await connection.fetchrow(COPIED.format(schema))))


async def test_an_unreachable_server_is_a_one_line_error(clusters: Clusters) -> None:
    config = clusters.config(
        1, storage={"backend": "postgres", "dsn": "postgresql://me:hunter2@127.0.0.1:1/events"}
    )
    done = await asyncio.to_thread(allsource, "node", config, "--id", "n1")
    assert done.returncode not in (0, 70)
    assert len(done.stderr.strip().splitlines()) == 1
    assert "cannot be reached" in done.stderr
    assert "hunter2" not in done.stdout + done.stderr


@pytest.mark.parametrize(
    ("command", "status"),
    [
        (("node", "{}", "--id", "n1"), 73),
        (("launch", "{}"), 1),
        (("drill", "kill-node", "--config", "{}"), 1),
        (("bench", "--config", "{}"), 1),
        (("config", "check", "{}"), 0),
    ],
    ids=lambda value: value[0] if isinstance(value, tuple) else "",
)
async def test_without_the_driver_a_line_says_what_to_install(
    clusters: Clusters, command: tuple[str, ...], status: int, tmp_path: Path
) -> None:
    dsn = "postgresql://me:hunter2@127.0.0.1:1/events"
    config = clusters.config(3, storage={"backend": "postgres", "dsn": dsn})
    (tmp_path / "place").mkdir()
    hidden = tmp_path / "hidden"
    hidden.mkdir()
    (hidden / "asyncpg.py").write_text("raise ImportError('as in the base install')")
    environment = {"PYTHONPATH": str(hidden), "TMPDIR": str(tmp_path / "place")}
    done = await asyncio.to_thread(allsource, *(one.format(config) for one in command), **environment)
    assert done.returncode == status
    (line,) = done.stderr.splitlines()
    assert line.endswith("the PostgreSQL driver is not installed; run: pip install asyncpg")
    assert "hunter2" not in done.stdout + done.stderr
    assert list((tmp_path / "place").iterdir()) == []


async def test_a_drill_never_touches_the_schemas_of_the_cluster_itself(clusters: Clusters) -> None:
    dsn = "postgresql://me:hunter2@127.0.0.1:1/events"
    config = clusters.config(3, storage={"backend": "postgres", "dsn": dsn})
    done = await asyncio.to_thread(
        allsource, "drill", "kill-node", "--config", config, ALLSOURCE__STORAGE__DSN=dsn
    )
    assert done.returncode == 1
    assert "unset ALLSOURCE__STORAGE__DSN" in done.stderr


async def _until_ready_is(cluster: ClusterProcess, status: int, reason: str = "") -> list[Any]:
    """Wait until every node's readiness probe has this status, and return the bodies."""
    async with asyncio.timeout(PATIENCE_S):
        while True:
            answers = [await ask(cluster, node_id, "/health/ready") for node_id in cluster.ids]
            if all(found == status and reason in str(body) for found, body in answers):
                return [body for _, body in answers]
            await asyncio.sleep(0.05)


@pytest.mark.parametrize("size", [1, 3])
async def test_nodes_are_not_ready_while_the_server_is_down_and_then_continue(
    clusters: Clusters, server: PostgresServer, size: int
) -> None:
    cluster = await clusters.start(size, storage={"backend": "postgres", "dsn": server.dsn})
    assert (await ask(cluster, "n1", "/v1/streams/a/events", append_body("before")))[0] == 201
    server.stop(gently=False)
    # A node can lack a leader before it notices the outage, and an append then has an unknown outcome.
    await _until_ready_is(cluster, 503, "the log cannot be written")
    status, refusal = await ask(cluster, "n1", "/v1/streams/a/events", append_body("refused"))
    assert (status, refusal["definite"]) == (503, True)
    path, body = "/v1/backup/done", b'{"age_s": 1}'  # the node stores that durably before it responds
    headers = signed_headers(cluster.settings.secret, "POST", path, body)
    async with asyncio.timeout(PATIENCE_S):
        async with cluster.http.post(cluster.url("n1", path), data=body, headers=headers) as response:
            assert (response.status, (await response.json())["error"]) == (503, "unavailable")
        assert (await ask(cluster, "n1", "/health/live"))[0] == 200
    server.start()
    await _until_ready_is(cluster, 200)
    async with Client(cluster.addresses, secret=CLIENT_SECRET, timeout_s=PATIENCE_S) as client:
        await client.append("a", NewEvent.json("Greeted", {"text": "after"}))
    status, page = await ask(cluster, "n1", "/v1/streams/a/events")
    assert [event["data"]["text"] for event in page["events"]] == ["before", "after"]
    assert await cluster.stop() == []


async def test_a_node_that_starts_on_a_read_only_server_may_be_restarted(clusters: Clusters) -> None:
    with PostgresServer(default_transaction_read_only="on") as server:
        config = clusters.config(1, storage={"backend": "postgres", "dsn": server.dsn})
        done = await asyncio.to_thread(allsource, "node", config, "--id", "n1")
    assert done.returncode == EXIT_UNAVAILABLE
    assert "read-only" in done.stderr
