"""namespaces: what each namespace stores in the whole cluster, and whether it is above its quota.

Modules
    counting       runs the count of each local replica (`storage.model.cleanup.namespace_sizes`)
    usage          combines the nodes' reports into sizes and rates
    service        exchanges the reports in heartbeats, and updates the quotas, the status and the metrics
    receipts       the ids of a namespace's receipts, and what is stored for them
    groups         the groups that can read a namespace's streams, although its users may not see them
    metrics        names the namespace in the metrics of groups and timers, and selects a team's series
    firing_window  bounds what one namespace's due timers put ahead of other appends

`usage` is pure. The write path enforces the quotas (`node.requests.write.namespace_quota`).
"""
