"""rocksdb: the default storage of a node, and of a repository without a cluster.

What lives here
    keys        the bytes of keys and small values: their order is the order we want
    batch       one write of the interface as one RocksDB batch, indexes and truncation included
    storage     `RocksStorage`, the interface over both
    options     every option that is not RocksDB's default, and why
    opening     opening and recovery: up to the first broken record, and whether that is far enough
    wal         whether the write-ahead log files are complete, checked before recovery
    contiguity  whether a partition's log has a hole, checked after recovery
    database    a database that is open, with its lock and its syncs
    pressure    when appends are refused, long before RocksDB would slow them down
    mending     a damaged file goes, while the store goes on; `families` says which of two counts
    tidying     reclaims the space of dropped partitions, blob files included
    checkpoint  a copy of a database that is open
    adoption    a copy becomes a store of its own
    migration   a directory of log format 1 is converted when it is opened
    figures     RocksDB's own figures, for the metrics

What may not
    Consensus, sockets, asyncio. `keys` is pure.
"""
