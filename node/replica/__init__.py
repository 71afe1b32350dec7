"""A node that has joined its cluster and serves its replicas.

    assembly     builds a `ServingNode`
    member       `ServingNode`: acts on the outcomes of consensus
    components   its collaborators, grouped by their job
    reporter     logs leadership changes, corrupt replicas and a full disk
    driver       runs consensus on the event loop, and stops it on any exception
    monitors     periodic checks of the peers, the disk and the wall clocks
    hung_disks   finds the disks, here and on peers, whose sync does not return
    move_watch   collects the progress of the cluster's replica moves
    space_meter  measures this node's replicas and disk
    space_status describes the cluster's sizes and disks
    planned_pauses  transfers the leaderships before the storage pauses the process
    scrub        the background scan for corruption
    scavenger    removes deleted data from the logs and files, in the background and on request
    timers       fires the timers that are due, and counts the pending ones
    exit         exit statuses, and immediate exit after a fatal error

This package opens no socket or file, so one test can run a whole cluster on its own storage and links.
"""
