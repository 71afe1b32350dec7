"""stream_names: prefixes, the streams of groups and snapshots, and a group's filter.

Modules
    prefixes      the stream prefixes that a reader selects
    groups        the stream, mark and event names of consumer groups
    group_filter  the filter that is stored with a consumer group
    snapshots     the names of the streams that hold snapshots
    import_marks  the names of the marks that an import keeps for a stream
    namespaces    which names belong to a team

Constraints
    Pure, like all of `model`.
"""
