"""The cluster's users: the content of the users file, replicated in the control partition.

* `facts`: a users file as a set of independent facts, and its revision.
* `record`: what the cluster stores, and how a command or a node's file changes it (rules 59 and 60).
* `local`: what one node keeps, and which users it accepts.
* `confirmation`: whether a node knows that its users are current (rule 61).
* `service`: stores, fetches and applies the record on a running node.
* `checkpoints`: tells a node's checkpoints of later revisions.

Only the last two do I/O. `node.admission` enforces the users.
"""
