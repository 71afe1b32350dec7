"""groups: reads what consumer groups have stored, for upkeep and for `common.groups`.

Modules
    group_records    reads a group's parked events, failures and retries
    partition_reads  lets a read of many partitions continue without those that are unavailable
"""
