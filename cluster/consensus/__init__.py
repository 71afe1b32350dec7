"""Consensus: one Raft group per partition, and all groups of a node in one pure state machine.

This package decides which replica leads, what is committed, and what must be durable before a message is
sent. RULES.md lists the invariants, which the code cites by number, and maps the terms of Raft to these
modules. Nothing here does I/O, reads a clock or draws an unseeded random number, so a whole cluster with
its crashes can run in one process (`tests/simulation`).

In reading order:

  messages         the messages between nodes, and `Ready`, the core's output
  log              a partition's Raft log
  group            one Raft group: elections and log replication
  environment      what a group needs from its node, and the settings
  candidacy        election timeouts
  quorum           majorities, joint quorums and vote counting
  leadership       leader state: the commit rule, CheckQuorum, leadership transfer
  progress         flow control: the leader's view of one follower, and the node's send budget
  multiraft        all groups of a node, with the failure detector and the registry
  stopping         whether the node can be stopped without costing a partition its quorum
  syncs            holds back messages until the writes that they depend on are synced
  reads            linearizable reads (ReadIndex)
  link_health      whether messages reach each peer
  validation       checks on messages from peers
  balance          moves leaderships to the preferred leaders
  reassignment     changes each group's voters to match the cluster map

Trade-offs: Python needs about ten microseconds per entry and group step, so all work is batched per event
loop iteration. There are no snapshots, because the Raft log is the event log and is never compacted; a new
replica receives all of it.
"""
