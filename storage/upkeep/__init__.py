"""upkeep: the background work of every store, written once over `storage.engine`.

Modules
    snapshots  removes the snapshots of removed events
"""
