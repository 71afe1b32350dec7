"""deletion: logical deletion: its commands, its records and retention policies.

Modules
    deletions        truncating, deleting and erasing: the commands, and their effect on readers
    views            looks up and caches the deletion states in a log
    taken            the types of the events that a stream has lost
    deleted_parts    what identifies a deleted append when it moves to another cluster
    erasure_archive  the erased versions that no longer fit into a deletion record
    label_erasures   the times of the erasures by label, and which deleted events they may have missed
    erasure_receipt  the copies of erased data, and whether each is clear
    erasure_scope    what the erasures and receipts of a namespace's user cover
    snapshots        which snapshots go with the events that they were taken of
    stored_errors    the errors in a group's streams, which go with their events
    retention        retention policies, their JSON form and their stream

Constraints
    Pure, like all of `model`. `model.appends` and `model.reads` import this package, so the code
    that needs them is in `model.cleanup`.
"""
