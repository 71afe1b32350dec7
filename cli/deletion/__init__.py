"""deletion: deletes events, on request or by policy, and removes their bytes.

Modules
    remove     `allsource truncate`, `delete` and `erase`
    retention  `allsource retention`
    scavenge   `allsource scavenge`
"""
