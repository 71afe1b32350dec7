"""common: what clients, repositories and the HTTP API all do on top of an engine.

Modules
    appending/      what a writer adds to an append: contexts, and a handler's retries
    subscriptions/  subscriptions and searches, over any source of pages
    label_erasure   erases the events and timers that have some labels
    groups/         inspects and changes consumer groups
    receipts/       the parts of an erasure's receipt that every engine shares
    blocking/       derives the blocking APIs from the asynchronous ones

Constraints
    It names no engine and no transport. The client imports it, so it loads no backend.
"""
