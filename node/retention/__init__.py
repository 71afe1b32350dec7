"""retention: applies the retention policies to the partitions that this node leads.

Modules
    policies   reads the policies, and authorizes and stores a change
    service    the background rounds, what they keep for consumer groups, and the preview of a change
"""
