"""`allsource tail`, `export` and `import`: move events between a running cluster and lines of text.

Packages, of which each imports only those above it
    export_format  the lines and sections of an export
    stream_state   deletions and timers
    exporter       the commands `export` and `tail`
    inputs         other programs' files
    importer       the command `import`
    move           the command `move`

Modules that they share
    destination    the calls to a cluster, repeated until it responds
    records        reads a cluster's deletion records and timer records
    progress       reports progress on standard error
    temporary      explains the failures of temporary files
"""
