"""Carries what a stream has beside its events from one cluster to another: deletions and timers.

An imported event or timer is a *copy*, and its counterpart in the source is its *original*.

Deletions
    deletions        collects the input's deletions, with the ids of their events (pure)
    removing         applies them
    same_stream      checks that a stream has the source's events at their original versions
    deleted_copies   finds the copies of deleted events at any versions (pure)
    stream_marks     what an import records about a stream for later imports
    later_lines      blanks the events that a later line erases, and finds the timers that follow a deletion
    erasures         what the cluster knows of erasures that may concern deleted events

Timers
    exported_timers  reads the timers for an export
    timers           imports them
    erased_timers    makes the copies of erased timers count as deleted data
    old_copies       ends the copies that a stream's history does not pair with their originals
    reaches          carries how far each consumer group has changed a timer
"""
