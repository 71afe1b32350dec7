"""The outbox, and asyncpg alone as the baseline of the rows on a database."""

from uuid import uuid4

import asyncpg

from allsource.outbox import Outbox, Relay
from scripts.benchmarks.interfaces.meter import Cost, meter
from scripts.benchmarks.interfaces.rows import CALLS, expect, row
from scripts.benchmarks.interfaces.setup import Setup, expect_events, unique

TABLE = """CREATE TABLE events (position bigserial PRIMARY KEY, id uuid UNIQUE, stream text, type text,
    data bytea, metadata bytea, labels text[]); CREATE INDEX ON events (stream, position)"""
INSERT = "INSERT INTO events (id, stream, type, data, metadata, labels) VALUES ($1, $2, $3, $4, $5, $6)"
SCAN = "SELECT * FROM events WHERE position > $1 ORDER BY position LIMIT 1000"
READ = "SELECT * FROM events WHERE stream = $1 ORDER BY position"


@row("plain.pg_insert", "", CALLS, statement=INSERT)
@row("plain.pg_scan", statement=SCAN)
@row("plain.pg_read", per="call", statement=READ)
async def plain(setup: Setup, n: int, statement: str) -> Cost:
    """asyncpg inserts each event into a table, selects all in pages, or selects short streams."""
    database, streams, seen = await setup.empty("database"), setup.short_streams(n), 0
    rows = [(uuid4(), s.stream, s.type, s.data, s.metadata, s.labels) for s in setup.samples(n)]
    calls = {INSERT: rows, SCAN: list(zip(range(0, n, 1000))), READ: list(zip(streams))}[statement]
    connection = await asyncpg.connect(database.address)
    await connection.execute(TABLE)
    await connection.executemany(INSERT, [] if statement == INSERT else rows)
    with meter(len(streams) if statement == READ else n, database.pids) as cost:
        for values in calls:
            if statement == INSERT:
                seen += await connection.execute(INSERT, *values) == "INSERT 0 1"
            else:
                seen += len(await connection.fetch(statement, *values))
    await connection.close()
    expect(seen, setup.events_in(n, streams) if statement == READ else n)
    return cost


@row("outbox.append", "plain.pg_insert", CALLS, relay=False)
@row("outbox.relay", "client.append", CALLS, relay=True)
async def outbox(setup: Setup, n: int, relay: bool) -> Cost:
    """Writes each append to an outbox in a transaction of its own, or relays that backlog to a node."""
    database, node, samples = await setup.empty("database"), await setup.writable(), setup.samples(n)
    connection, box, prefix = await asyncpg.connect(database.address), Outbox(), unique()
    await box.create_async(connection)
    with meter(n, database.pids) as writing:
        for sample in samples:
            await box.append_async(connection, prefix + sample.stream, sample.event(), labels=sample.labels)
    await connection.close()
    async with node.client() as client:
        with meter(n, node.pids + database.pids) as relaying:
            await Relay(client, database.address, once=True).run()
        await expect_events(client, prefix, n)
    return relaying if relay else writing
