"""embedded: the event store as a library, without a cluster.

Modules
    stream_repository  `EventStreamRepository`, the API that all backends share
    paging             its reads of several pages
    log_repository     a repository on top of a `Storage`, in memory or in RocksDB
    scavenging         when and how a repository applies retention policies and removes deleted data
    snapshots          what the removal of snapshots reads from a repository
    firing             fires timers while a repository is open
    append_order       keeps appends in the order of their calls while a large one is compressed
    log_writer         stores the appends of one loop iteration with one write
    group_sync         group commit: concurrent writers share one fsync

`storage.repository` opens a repository by URL. The PostgreSQL repository is in `storage.postgres`.
"""
