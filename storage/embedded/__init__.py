"""embedded: the engine that runs in an application's process, on memory or on RocksDB.

Modules
    local_engine  `LocalEngine`: what it shares with the engine in `storage.postgres`
    paging        its reads of several pages
    feed          the source of its subscriptions
    log_engine    `LogEngine`, on top of a `Storage`
    scavenging    how that engine applies retention policies and removes deleted data
    firing        the task that fires timers while an engine is open
    append_order  keeps appends in the order of their calls while a large one is compressed
    log_writer    stores the appends of one loop iteration with one write
    move_record   the record of an `allsource move`, which makes a store read-only
    group_sync    group commit: concurrent writers share one fsync

Applications use it through `allsource.repository`.
"""
