"""deletion: deletes events, on request or by policy, and removes their bytes.

Modules
    remove     `allsource truncate`, `delete` and `erase`
    receipt    `allsource receipt`, and the wait of `erase --wait`
    scope      chooses the namespaces that a receipt covers
    reading    reads a receipt, also during a failover
    next_steps directs the commands in a receipt to its store
    outside    the backups and exports that a user names for a receipt
    retention  `allsource retention`
    scavenge   `allsource scavenge`
"""
