"""retention: applies the retention policies to the partitions that this node leads.

Modules
    policies       reads the policies, and authorizes and stores a change
    rounds         removes the stored errors and the snapshots of removed events
    local_logs     this node's engine and replicas, as upkeep sees them
    groups         which streams a group without a filter can follow
    suspension     finds that a copied or recovered data directory calls for a suspension
    service        the background rounds of retention, and the preview of a change
"""
