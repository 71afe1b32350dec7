"""Founding and joining a cluster: decides when a node may vote and serve.

join_state       the durable record of this node's membership and of its peers' identities
incarnations     the handshake check that detects a stale data directory
origins          detects a second cluster with the same id, and founders whose settings or data differ
empty_disks      reports this node's empty data directory, and keeps the peers' reports
partial_founding founds a cluster without some of its nodes, at an operator's request
member_formats   keeps records away from members that cannot store their log format
"""
