"""subscriptions: ordered delivery of stored events, and then of new ones as they are appended.

Modules
    subscription     `Subscription`, which programs iterate over, and the long-polling `Feed` that it reads
    repository_feed  the `Feed` of a repository; the cluster client has its own

Selections, cursors and spans are in `storage.model.subscriptions`.
"""
