"""retention: applies the retention policies to the partitions that this node leads.

Modules
    policies   reads the policies, and authorizes and stores a change
    groups     finds the positions of the consumer groups that retention waits for
    service    the background rounds, and the preview of a change
"""
