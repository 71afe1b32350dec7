"""retention: applies the retention policies to the partitions that this node leads.

Modules
    policies       reads the policies, and authorizes and stores a change
    stored_errors  erases the errors that consumer groups have stored about removed events
    snapshots      deletes the snapshots that may hold removed data
    rounds         repeats those two in the background
    local_logs     lets upkeep read this node's replicas in short steps
    groups         which streams a group without a filter can follow
    suspension     suspends retention and timers in a copied or recovered data directory
    service        the background rounds of retention, and the preview of a change
"""
