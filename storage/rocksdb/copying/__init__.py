"""Copies a partition from a checkpoint to a running store, as rows in the order of their keys.

A follower derives its index rows from the log, and RocksDB sorts them in many compactions. Here they arrive
sorted, so the receiver writes them directly into table files.

Modules
    stream      what a sender and a receiver exchange
    snapshot    makes a checkpoint without pausing the store
    sending     reads the live rows of a checkpoint
    checking    verifies the records, and compares the indexes with them
    receiving   writes the tables, and continues after a kill
    incoming    marks a replica as incomplete, and adds its tables to the store

Constraints
    Every call blocks, and none uses a socket. Only `incoming` runs in the node's own process.
"""
