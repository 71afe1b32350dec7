"""groups: inspects and changes consumer groups, for the client, the command line and the HTTP API.

Modules
    group_control    a group's state, and the operations that change it
    pause_wait       waits until the members have confirmed a pause
    stream_standing  where a group stands with one stream
    erasure_progress whether a read model has dealt with an erasure
    gaps             finds the deleted events that a read model lacks
    listing          the states and standings of many groups, with a bound on counting their lag
    stuck            which groups need an operator
    parked_index     counts and pages parked events, without reading their links twice
    origin           where a group stood before `allsource move`

The members of a group are in `client.consuming`, its records in `storage.groups`, and the names of its
streams in `storage.model.stream_names.groups`.
"""
