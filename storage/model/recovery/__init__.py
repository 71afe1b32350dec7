"""recovery: verifies, restores and reconfigures a log.

Modules
    verification       checks a log against its indexes
    restore_point      where a restore ends each log, and how far it rewinds consumer groups
    restore_deletions  what a restore does about the deletions after that point
    placeholders       the erased events that stand for those which no backup has
    before_deletion    the point just before a user's deletion
    forced             forced reconfiguration of an offline log

Constraints
    Pure, like all of `model`.
"""
