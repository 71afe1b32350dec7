"""retention: applies the retention policies to the partitions that this node leads.

Modules
    policies       reads the policies, and authorizes and stores a change
    stored_errors  erases the errors that consumer groups have stored about removed events
    snapshots      deletes the snapshots that may hold removed data
    rounds         repeats those two in the background
    suspension     suspends retention and timers in a copied or recovered data directory
    service        the background rounds, what they keep for consumer groups, and the preview of a change
"""
