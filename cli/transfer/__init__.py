"""`allsource tail`, `export` and `import`: move events between a running cluster and lines of text.

- `tail`, `export` and `load` (import) are the commands.
- `selection` selects events and finds their current end; `newest` reads the latest ones.
- `lines` encodes an event as a lossless line (pure).
- `sections` reads and writes export files, plain or zstd.
- `line_reader` reads a file or a pipe with bounded read-ahead.
- `storing` appends imported events in order, once, at their original versions.
- `progress` reports progress on standard error.
"""
