"""Carries what a stream has beside its events from one cluster to another: deletions and timers.

Deletions
    deletions      applies the input's deletions
    deleted_copies finds the copies of the events that the input deletes (pure)
    later_lines    blanks the events that a later line erases, and finds the timers that follow a deletion
    erasures       what the cluster knows of erasures that may concern deleted events

Timers
    timers         exports and imports pending timers
    erased_timers  makes the copies of erased timers count as deleted data
    old_copies     ends the copies that a stream's history does not pair with their originals
    reaches        carries how far each consumer group has changed a timer
"""
