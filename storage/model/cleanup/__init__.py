"""cleanup: plans the truncations of retention, and removes deleted data from a log.

Modules
    retention_plan   turns the policies into truncations
    followers        the followers of `eventsourcing` applications, which retention waits for
    retention_sizes  measures the streams under a prefix, for `max_bytes`
    retention_cursor which streams a round must examine
    retention_cache  stores the cursors and sizes
    namespace_sizes  counts the live bytes of each namespace, for its quota
    waiting_bytes    its removed bytes that are still in the log
    backup_wait      which deletions scavenging leaves for the next backup
    scavenge         rewrites a log without its deleted data
    pace             lets a node pause these steps while its disk is slow

Constraints
    Pure, like all of `model`.
"""
