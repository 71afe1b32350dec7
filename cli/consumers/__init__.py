"""consumers: runs and manages consumer groups, read models and outboxes.

Modules
    groups       `allsource groups`
    group_waits  reports a group's progress during a wait
    skips        names the events that a group has skipped
    stuck_work   decides which groups need an operator
    worker       `allsource worker`
    rebuild      `allsource rebuild`
    outbox       `allsource relay` and `outbox`
"""
