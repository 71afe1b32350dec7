"""Migration of log format 1 to log format 2: the parts that do not depend on a backend.

    format1    converts log records and metadata values (pure)
    progress   logs how far a migration is

`storage.rocksdb.migration` and `storage.postgres.format1` apply them when a store is opened.
"""
