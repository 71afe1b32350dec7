"""Brings this node in line with the cluster map, and proposes changes to the map.

    reconciler       applies each new version of the map: peers, and replicas to create or drop
    controller       changes the map, and erases corrupt and released replicas once an intact one exists
    inventory_watch  builds the inventory of the cluster's replicas and disks from the heartbeats
    placement_watch  watches for silent members and tight machines, and finds the decision that is due
    placement_warnings  says why their replicas stay
    local_replicas   the durable record of which replicas this node holds, and which are corrupt
    joining          requests membership for a node that is not in the map

The map is an event stream, and each change is an append with an expected version. So the map needs no
protocol of its own, and its history can be read. The cost is one extra partition on every node.
"""
