"""The system stream `$audit`, which records administrative actions, deletions and rejected credentials.

`observe.audit` decides what is recorded and when; each record is also a line in the node's log. `trail`
stores the records.

The stream is in the control partition, like `$cluster`. Every node replicates that partition, so no machine
has the only copy, and applications that read all events do not see these. The cost is that a cluster
restored from checkpoints starts a new stream.

An action never waits for its record, and runs even if the record cannot be stored. Dropped records are
counted, and the next stored record reports the count.
"""
