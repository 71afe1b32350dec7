"""Assigns partitions to the members of consumer groups, for nodes and for the clients of a database.

    coordinator   tracks one group's members, and assigns the partitions to them
    host          the groups that a node coordinates

All modules are pure: the caller supplies the time. The leader of the partition that holds the stream
`$group/NAME` coordinates the group NAME. The assignment is not stored, because safety does not depend on
it. A group's progress is stored in marks (`client.consuming`), and only the member that claimed a partition
last can move its mark.
"""
