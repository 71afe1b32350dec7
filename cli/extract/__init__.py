"""`allsource extract`: takes deleted events out of backups, as files for `allsource import`.

    command     the options, and the steps for each partition
    spool       keeps a partition's selected deletions and events in a temporary file
    backed_up   reads those deletions and events, and the cancelled timers, from the backups
    live        reads the rest from the cluster, and finds what the import would refuse
    files       writes the files

The package changes neither the backups nor the cluster.
"""
