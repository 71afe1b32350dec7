"""model: events, partitioning and the log format, as pure code.

RULES.md has the rules of deletion, timers, restore and import. The code cites them as rules 101 to 140.

Packages
    appends/       the request to append, the decision on it, and its result
    reads/         the requests and pages of reads, searches and subscriptions
    deletion/      logical deletion: its commands, its records and retention policies
    cleanup/       plans the truncations of retention, and removes deleted data from a log
    recovery/      verifies, restores and reconfigures a log
    stream_names/  prefixes, the streams of groups and snapshots, and a group's filter
    timer_state/   how a partition stores timers, and what it remembers of past ones
    timer_rules/   what an append, a handler or an import does to timers

Modules
    errors         the exception hierarchy that nodes and clients share
    partition      `EntityId` and `PartitionKey`: maps a stream to its partition
    expected       expected versions, for optimistic concurrency
    arguments      validation of the arguments of public calls
    events         `NewEvent` and `Event`
    json_text      JSON encoding and validation of event data
    times          conversion between microseconds and `datetime`
    backoff        the wait between the attempts of a retry loop
    printable      escapes untrusted text for terminals
    chunks         packed, optionally compressed events, as they are sent and stored
    batches        `EventBatch`: events as columns, for bulk appends and scans
    labels         labels, queries by label and type, and the conditions of appends
    timers         events that are appended when they are due
    answers        the result types of public calls
    queries        builds appends and reads from the arguments of public calls
    entry          the log record: one batch of appends
    checksum       the CRC-32 of log records
    log            the value types of a partition's log: writes, hard state and index rows
    history        which continuation of a restored or recovered log a position belongs to
    identity       the identity of a data directory
    streams        `EventStream`: one stream as an aggregate
    index_rows     the rows that the indexes should hold
    lookups        counts the work of fetching large entries for small records
    recent         a bounded cache of recently used values
    packing        msgpack encoding
    structs        struct base classes for compiled modules
    clock          the hybrid logical clock
    part_labels    what labels add to an append's validation and size

Constraints
    No asyncio, threads, sockets, files, clocks or randomness. Callers pass in times and ids; the exception
    is `events.new_event_id`. This package imports nothing from the rest of allsource.
"""
