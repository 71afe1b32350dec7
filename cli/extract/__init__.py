"""`allsource extract` takes deleted events out of backups, and `allsource undelete` imports them.

Extracting, which changes neither the backups nor the cluster
    command     the options, and the steps for each partition
    spool       keeps a partition's selected deletions and events in a temporary file
    backed_up   reads those deletions and events, and the cancelled timers, from the backups
    live        reads the rest from the cluster, and finds what the import would refuse
    timers      chooses the timers that return

Between the two commands
    files       the directory and its files
    report      summarizes what they say about single streams

Importing
    undelete    the command and its steps
    changes     finds what has changed in the cluster since the extraction
"""
