"""rocksdb: the default storage backend of nodes and embedded repositories.

Modules
    storage     `RocksStorage`, the implementation of `Storage`
    reader      its reads of logs and indexes, which the pacer can interrupt
    keys        the encoding of keys and small values
    batch       turns one write into one RocksDB batch, including indexes and truncation
    pacer       decides when a reader has waited too long for the disk, and what to read ahead
    fetching    the threads that read records for interrupted readers
    options     every non-default option, with its reason
    opening     opens the database of a claimed directory, and checks its identity
    database    an open database; crash recovery; translation of RocksDB's errors
    wal         checks before recovery that the write-ahead log files are complete, and pads them
    file_watch  detects files that are deleted or replaced while the database is open
    contiguity  checks after recovery that no partition's log has a hole
    pressure    rejects appends well before the disk fills up or RocksDB stalls
    repair      replaces a column family that has a corrupt file, online
    families    tracks which copy of a column family is active
    reclaim     frees the space of dropped partitions, including blob files
    purge       removes scavenged data from the files
    superseded  records the keys that a purge must compact
    blobs       finds the live entries of a blob file
    sizes       estimates the bytes of each replica
    written     counts the bytes that each partition writes
    file_shares divides a table or a blob file among its partitions
    tables      lists the table files of a column family
    small_files merges the files that short runs of an embedded store leave
    checkpoint  copies an open database
    adoption    turns a checkpoint into an independent store
    bulk        builds table files from entries, and ingests them
    copying/    copies a partition from a checkpoint to a running store
    log_copy    copies one log of a restore, and saves its progress
    restoring   builds the data directories of a new cluster from checkpoints
    loading     fills a new database for `storage.migration`
    metrics     RocksDB's properties, for /metrics

Constraints
    No consensus, sockets or asyncio. `keys` is pure.
"""
