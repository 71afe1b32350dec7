"""appending: what a client and a repository change in an append before they send it.

Modules
    contexts       `context`: metadata and labels for all appends of a block
    sending        sends an append in its context
    outputs        the appends of a handler, whose events are stored once however often it runs
    causes         the cause that a handler's changes of timers carry
    reused_events  tells a new timer around a used event from a retry

The store's decision on an append is in `storage.model.appends.decision`.
"""
