"""upkeep: the background work of every store, written once over `storage.engine`.

Modules
    firing           fires the timers that are due
    suspension       suspends retention and timers after a restore
    scheduler        when an engine without a node scavenges
    scavenging       the steps of one such run
    holders          who holds expired events back: groups, their parked events, and followers
    retention        confirms and commits the truncations that a planner has found
    stored_errors    erases from a log the errors that groups have stored about removed events
    resolved_errors  finds the stored errors that a group no longer needs
    snapshots        removes the snapshots of removed events
    superseded_snapshots
                     removes the snapshots before a stream's newest
    erased_timers    finds the timers that may hold the data of erased events
    logs             the direct reads of a log that these need
"""
