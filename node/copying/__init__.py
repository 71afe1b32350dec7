"""Fills new replicas with tables from a peer's checkpoint, which costs less than Raft (rule 53).

    arrivals    keeps new replicas out of consensus until they are copied, or left to Raft
    download    one attempt to fetch a partition's rows from one peer
    sender      answers the peers' requests for rows, and owns the checkpoints
    jobs        reads and verifies rows, in worker processes

`cluster.membership.copy_plan` decides, and `storage.rocksdb.copying` handles the rows. The receiver asks
for one page after another on its ordinary connection to the sender. So a copy needs no listener, handshake
or flow control of its own, and the two event loops only pass opaque bytes on.
"""
