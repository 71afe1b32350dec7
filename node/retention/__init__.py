"""retention: applies the retention policies to the partitions that this node leads.

Modules
    policies   reads the policies, and authorizes and stores a change
    groups     finds the positions and the parked events of the consumer groups that retention waits for
    peers      asks the other nodes for their part of a preview
    service    the background rounds, and the preview of a change
"""
