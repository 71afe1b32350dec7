"""`allsource tail`, `export` and `import`: move events between a running cluster and lines of text.

- `tail`, `export` and `load` (import) are the commands.
- `importing` runs an import, `input_part` holds what it has read, and `report` says what it has done.
- `selection` selects events and finds their current end; `newest` reads the latest ones.
- `lines` encodes an event as a lossless line (pure).
- `sections` reads and writes export files, plain or zstd.
- `parquet` writes an export as Parquet files.
- `source` reads a file or a pipe as text, with bounded read-ahead. `csv_rows` converts CSV to JSON (pure).
- `reading` combines them as the options say.
- `sorting` orders the input by time, and `checking` checks it before the first write.
- `repeats` recognizes the rows that an earlier import has stored under other ids (pure).
  `input_mark` records the options that have read them, and `loose_times` guesses a time without that.
  `text_encodings` finds the stream names that another `--encoding` has read (pure).
- `id_field` computes the ids of `--id` (pure), and `id_changes` checks a change of that option.
- `forgotten` finds the deleted rows whose ids the cluster no longer knows.
- `export_mark` records how far an export is imported.
- `reused_ids` finds the ids that an input has twice, and `seen_rows` the rows that it repeats.
- `causes` stores an export in the order of causes and effects.
- `events` turns imported objects into events with ids, and `completeness` detects missing lines (pure).
- `foreign` finds the stream, type and time in other programs' objects, and `suggestions` the options for
  them (pure). `wrapped` finds an array of events under a key (pure).
- `storing` appends imported events in order, once, at their original versions.
- `deletions` applies the input's deletions, and `deleted` finds the events that the cluster has deleted.
  `deleted_ids` reads the ids of deleted events for an export, and `deleted_copies` finds their copies for
  an import (pure).
- `later_lines` blanks the events that a later line erases, and finds the timers that follow a deletion.
- `timers` carries pending timers through an export and an import, and `erased_timers` marks the copies of
  erased ones as deleted data.
- `destination` retries the calls of an import, and `records` reads a cluster's deletion records.
- `progress` reports progress on standard error, and `temporary` the failures of temporary files.
"""
