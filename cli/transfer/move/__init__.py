"""`allsource move`: takes the store of a database or a directory to an empty cluster.

    command       the command and its options
    moving        the steps, and why they have their order
    source        what the database has beside its events, and what forbids a move
    preview       what a dry run predicts of the copy
    groups        creates the consumer groups on the cluster
    import_marks  the marks that record erasures and kept events for later imports
    copying       runs `export` and `import`

A directory can also move to a database. The code calls every source the database, and every destination
the cluster. The source's record of the move is in `storage.embedded.move_record`.
"""
