"""Founding and joining a cluster: decides when a node may vote and serve.

join_state     the durable record of this node's membership and of its peers' identities
incarnations   the handshake check that detects a stale data directory
origins        tells two foundings of a cluster apart, and compares the founders' terms
peer_events    handles the peer links' events, and starts serving once the node may
migrated       the founding map of a cluster that was migrated from log format 1
"""
