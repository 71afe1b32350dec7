"""groups: inspects and changes consumer groups, for the client, the command line and the HTTP API.

Modules
    group_control    a group's state, and the operations that change it
    pause_wait       waits until the members have confirmed a pause
    group_records    reads a group's parked events, failures and retries
    stream_standing  where a group stands with one stream
    erasure_progress whether a read model has dealt with an erasure
    gaps             finds the deleted events that a read model lacks
    listing          the states and standings of many groups, with a bound on counting their lag
    stuck            which groups need an operator
    parked_index     counts and pages parked events, without reading their links twice
    resolved_errors  finds the stored errors that a group no longer needs
    origin           where a group stood before `allsource move`
    partition_reads  lets a read of many partitions continue without those that are unavailable

The members of a group are in `client.consuming`, and the names of its streams in
`storage.model.stream_names.groups`.
"""
