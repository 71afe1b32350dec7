"""postgres: stores events in PostgreSQL, so that they can be queried with SQL.

Shared modules
    target         what a connection string means: servers, schema and libpq's parameters
    driver         opens connections, also through a pooler
    driver_internals  what we use of asyncpg's private members
    failures       imports asyncpg lazily, and translates errors
    migrations/    the schema, as versioned SQL files
    migrate        creates or upgrades a schema, and rejects a foreign one
    tables         writes the query tables `events`, `event_streams` and `marks`
    deleting       applies deletions to the query tables
    purging        removes deleted data from the files of `events`
    planner_statistics  keeps the content of events out of the planner's statistics
    lookups        conditions whose cost does not depend on the planner's statistics

Modules of the engine
    engine         `PostgresEngine`, whose store many processes can share
    appending      one append as one transaction
    reading        the ranges and filters of reads
    pages          pages of events
    page_source    what they use of the engine
    deleted_counts  the deleted events of a read by prefix
    lag            the lag of a group
    listings       the pages that only `export` and searches by id need, and timers
    searching      reads by label
    group_commit   the small appends of many callers as one statement
    scavenging     applies retention, forgets the ids of deleted events, and purges
    leases         lets one process at a time fire timers, and scavenge
    group_positions  reads the marks of consumer groups and followers, for retention
    stored_errors  removes the errors that groups have stored about removed events
    skipping       the versions that an import skips, because their events are deleted
    freshness      fails reads of a standby, a replica or a store that has moved
    moving         makes the store read-only for `allsource move`
    timers         the table of timers
    kept_ids       the ids of imported events, which outlast their deletion
    server_clock   bounds this process's clock by the server's
    pool           the connection pool
    lock_waits     keeps the calls that wait for a lock from occupying the pool
    liveness       repeats a call whose connection is silent while a new one responds
    histories      starts a new history after a failover, a restore or a crash
    restores       tells a restore from an outage, as far as that is possible

Modules of a node's storage
    storage        `PostgresStorage`, the implementation of `Storage`
    overlay        writes that are not in the database yet
    key_filter     a Bloom filter that avoids lookups of unknown keys
    log_tables     the SQL statements for the log
    log_indexes    the SQL statements for its indexes
    session        reads, syncs and background tasks
    writer         the writing connection: the schema lock, and reconnecting
    projection     copies committed entries to the query tables
    log_copy       replaces the table `log` with a copy, to purge its files
    erasing        deletes the rows of dropped partitions

An example to paste into ``python -m asyncio``. It appends an event and queries it with SQL::

    import asyncpg

    from allsource.storage.model.events import NewEvent
    from allsource import open_repository

    url = "postgresql://user:password@localhost/shop"
    async with open_repository(url) as events:  # creates or upgrades the schema `allsource`
        await events.append_to_stream("order-1", [NewEvent.json("OrderPlaced", {"total": 42})], "no_stream")

    connection = await asyncpg.connect(url)
    rows = await connection.fetch("SELECT stream_id, payload ->> 'total' FROM allsource.events")
    print([tuple(row) for row in rows])
    await connection.close()

Constraints
    The methods that a node calls (`storage`) are synchronous; `session` confines asyncpg's event loop.
    asyncpg is imported only when PostgreSQL is used.

Trade-offs
    *One schema has two layouts.* A node must be able to truncate its log, and SQL users must never see
    truncated events. The log therefore has its own tables, and `events` is a copy that closely follows the
    commit index. That doubles the disk usage. A repository has no log: its transactions write `events`.

    *Payloads are stored twice*, as JSONB for queries and as bytes. JSONB loses key order and formatting,
    and cannot hold all JSON (`\\u0000`).

    *A sync is one statement* with array arguments: one round trip and one transaction, whatever its size.
    It takes a tenth of the time of one statement per entry.

    *Versions are checked twice*: in Python under the partition's row lock, and by the writing statement,
    which updates a stream only if it still has the version that was read. Even manual writes cannot create
    two events with one version.

    *A tag's newest number is looked up, not stored.* One lookup in its unique index costs less than a row
    that every append would rewrite.

    *Every move of a mark stays in a node's log tables* until it is scavenged, because marks are read as of
    the commit index, and a truncation must find the previous value.

    *A deletion changes `events` at once*, unlike a log, because SQL users read that table directly. Its
    duration therefore grows with the events that it removes.

    *A dropped partition's rows are deleted later*, and its log continues under a new id. The node waits for
    a drop, and deleting 60,000 entries takes half a second.

    *A Bloom filter with 10 bits per event id* rules out a duplicate in 2 us instead of 150 us. It is
    rebuilt from the log in the background at every start, which takes a second per million appends.
"""
