"""migration: converts what releases before 0.13 stored, when a store is opened.

Modules
    format1            converts the log records and metadata values of log format 1 (pure)
    format1_directory  rebuilds a RocksDB directory of log format 1; `RocksStorage` calls it
    format1_schema     alters a PostgreSQL schema of log format 1; `postgres.migrate` calls it
    undated            dates the entries that have the timestamp 0; `local_stores` calls it
    progress           logs how far a migration is

What each release stored differently
    Modules outside this package decode the data where it is, and do not rewrite it.

    0.1         log format 1                               `format1_directory`, `format1_schema`
                no cluster map                             `node.bootstrap.join_state`
                streams whose names begin with `$`         `format1.name_in_cluster`, `model.partition`
                `data_dir` below the current directory     `cli.preflight` refuses to start elsewhere
    0.2 - 0.5   log formats 2 to 5, which add to each      `model.entry`; `files.format` and
                other; a store has the lowest that fits    `postgres.log_tables` record the number
    up to 0.2   positions and cursors without a history    `model.history`
                maps that a restore left without offset    `cluster.membership.recovery`
    up to 0.3   schemas without the tables of labels, or   `postgres.migrate` adds them at open
                without the types of deleted events
                fewer fields in exports                    `cli.transfer.export_format`
    0.4         embedded entries with the timestamp 0      `undated`
                timers without a history                   `model.timer_state.timer_records`
                ids of imported timers                     `cli.transfer.stream_state.old_copies`
    up to 0.4   backups without periods and cuts           `cli.backup.manifest`
    up to 0.6   other names of snapshot streams            `model.stream_names.snapshots`
                indented JSON as base64 in exports         `cli.transfer.export_format.lines`
    up to 0.8   deletion records without an author         `model.deletion.deletions`
                needed erasures listed as superseded       `postgres.deleting`
    0.8         a backup's time by the node's clock        `node.replica.last_backup`
    up to 0.12  timers without the labels of their append  `model.timer_state.timer_labels`
                groups that have passed over notices       `model.stream_names.groups`
    up to 0.13  schemas without the tables of deletion     `postgres.migrate` adds them at open

    A directory that 0.12 or an earlier release migrated may hold an empty file MIGRATED, which is ignored.
    `tests/releases` opens the stores, backups and exports of every release.

Constraints
    This package imports no backend and loads no driver. A backend passes in what writes today's layout.
"""
