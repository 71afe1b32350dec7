"""cleanup: plans the truncations of retention, and removes deleted data from a log.

Modules
    retention_plan   turns the policies into truncations
    retention_sizes  measures the streams under a prefix, for `max_bytes`
    backup_wait      which deletions scavenging leaves for the next backup
    scavenge         rewrites a log without its deleted data
    pace             lets a node pause these steps while its disk is slow

Constraints
    Pure, like all of `model`.
"""
