"""Consumer groups at a node: who of the members is to handle which partition.

`assignment` deals partitions, `coordinator` keeps who is there, `desk` has the groups of a node, and `idle`
looks how far those without members are behind. All are pure: times are told. The owner of
the partition of the stream `$group/NAME` coordinates the group NAME, as long as it leads; nothing of it is
stored, for nothing rests on it. What a group has handled is in marks of the partitions
(`client.consuming`), and a mark takes word only from the member that claimed its partition last.
"""
