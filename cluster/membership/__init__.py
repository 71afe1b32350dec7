"""Membership, failure detection, placement and request routing. Pure: callers pass the time in.

cluster_map    the members, and the replicas that should host each partition
changes        every change of the map, as a function from one version to the next
assignment     redistributes replicas when the members change
domains        machines and zones, and the changes of voters that respect them
plan           describes for operators what it takes to reach a map
replica_names  the names of replicas, such as `n2@17`
founding       distinguishes one founding of a cluster from another
recovery       keeps replica names unique across restores and forced recoveries
departure      the notice that a drained node gives its load balancers
erasure        when a node may erase a replica
oversized      which replicas a node with a full disk copies again
inventory      where the replicas are, their bytes, and each machine's space
copy_plan      which new replicas arrive as tables, and from which peers
space          how full a machine is, and whether the next part of a copy fits
addresses      finds members that have moved, and rejects unsafe address changes
placement      initial replica sets and preferred leaders
liveness       the failure detector
absence        for how long no member has heard from a node
projection     what fits: each machine's space once the replicas match the map
exchanges      exchanges single replicas, and keeps their spread
decisions      what the automatic changes observe, and what they decide
relief         moves replicas away from machines whose disks fill up
repair         moves the replicas of a lost node, and gives them back
replacement    replaces a member that runs on an empty data directory
pauses         counts a node's own pauses, and decides when it stops leading
registry       `NodeRegistry`: one process's view of the cluster, and the leaders that peers report
router         `RequestRouter`: where a request goes
clocks         the cluster's median wall clock, for event timestamps only
status         the structs of `GET /v1/cluster`, which the node and the command line share
health         the state of each node, each partition and the cluster, with its reason and next steps
"""
