"""subscriptions: ordered delivery of stored events, and then of new ones as they are appended.

Modules
    subscription     `Subscription`, which programs iterate over, and the long-polling `Feed` that it reads
    ordered          ordered subscriptions, which run the merge of `storage.model.reads.ordering`
    loops            the iterators of an application's loops, which tell whether a loop was left
    losses           tells a loss of events from a removal of snapshots
    searches         `find` and a tag's query, over any source of pages

Selections, cursors and spans are in `storage.model.reads.subscriptions`.
"""
