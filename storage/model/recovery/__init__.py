"""recovery: verifies, restores and reconfigures a log.

Modules
    verification       checks a log against its indexes
    restore_point      where a restore ends each log, and how far it rewinds consumer groups
    restore_deletions  what a restore does about the deletions after that point
    forced             forced reconfiguration of an offline log

Constraints
    Pure, like all of `model`.
"""
