"""subscriptions: ordered delivery of stored events, and then of new ones as they are appended.

Modules
    subscription     `Subscription`, which programs iterate over, and the long-polling `Feed` that it reads
    ordered          ordered subscriptions and scans, which run the merge of `storage.model.ordering`
    losses           tells a loss of events from a removal of snapshots
    repository_feed  the `Feed` of a repository; the cluster client has its own
    searches         `find`, a tag's query and erasure by label, over any source of pages
    contexts         `context`: metadata and labels for all appends of a block
    reused_events    tells a new timer around a used event from a retry
    group_control    inspects and changes a consumer group, for the client and the HTTP API
    group_records    reads a consumer group's parked events, failures and retries
    stream_standing  where a group stands with one stream
    listing          the states and standings of many groups, with a bound on counting their lag
    parked_index     counts and pages parked events, without reading their links twice

Selections, cursors and spans are in `storage.model.subscriptions`.
"""
