"""model: events, partitioning and the log format, as pure code.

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
    blobs          deprecated predecessors of the functions in `chunks`
    labels         labels, queries by label and type, and the conditions of appends
    matching       which events match a query, for reads and conditions
    conditions     an append's expectations about events that it does not write
    finding        the request and the pages of `find`, and their merge across partitions
    timers         events that are appended when they are due
    timer_state/   how a partition stores timers, and what it remembers of past ones
    timer_rules/   what an append, a handler or an import does to timers
    append         the request to append, and the checks that it is well formed
    append_context the metadata and labels that a context adds to appends, and the keys of causes
    decision       decides whether an append is accepted, and with which versions
    append_results the result of an append or of its retry
    kept_ids       the ids of imported events, which outlast the deduplication window
    receipts       the stored rejections of keyed requests
    deletions      truncating, deleting and erasing: the commands, and their effect on readers
    erasure_archive the erased versions that no longer fit into a deletion record
    stored_errors  the errors in a group's streams, which go with their events
    notices        `Notice`: a deletion record as a subscriber sees it
    scavenge       rewrites a log without its deleted data
    retention      retention policies, their JSON form and their stream
    retention_plan turns the policies into truncations
    retention_sizes measures the streams under a prefix, for `max_bytes`
    priority       which appends a nearly full disk still accepts
    answers        the result types of public calls
    pages          reads of events, and the pages that they return
    queries        builds appends and reads from the arguments of public calls
    entry          the log record: one batch of appends
    log            the value types of a partition's log: writes, hard state and index rows
    restore_point  where a restore ends each log, and how far it rewinds consumer groups
    restore_deletions what a restore does about the deletions after that point
    history        which continuation of a restored or recovered log a position belongs to
    forced         forced reconfiguration of an offline log
    identity       the identity of a data directory
    streams        `EventStream`: one stream as an aggregate
    subscriptions  selections, cursors and batches
    ordering       merges partitions into one order, with causes before their effects
    groups         the stream, mark and event names of consumer groups
    snapshots      the names of the streams that hold snapshots
    verification   checks a log against its indexes
    index_rows     the rows that the indexes should hold
    lookups        counts the work of fetching large entries for small records
    recent         a bounded cache of recently used values
    packing        msgpack encoding
    structs        struct base classes for compiled modules

Constraints
    No asyncio, threads, sockets, files, clocks or randomness. Callers pass in times and ids; the exception
    is `events.new_event_id`. From the rest of allsource, this package imports only `config.compat`.
"""
