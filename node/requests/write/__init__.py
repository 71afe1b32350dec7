"""The leader's write path: deciding appends, batching them into log entries, and responding.

batcher        drains the queue, and takes each append through the next four modules
validator      checks an append's form and size
decider        returns the verdict on an append, and keeps its lookups' progress in the append's context
proposer       collects accepted appends, and proposes one entry per partition
pending        the open batch, the entries that wait for a quorum, and the responses to their appends
large_appends  validates and prepares a large or costly append over several loop iterations
preparation    the decision on such an append, in steps
run_clock      the time limit and the timestamp of a run
policy         the limits, quotas and upgrades that restrict appends
oversized      which appends may exceed the size limits: retries, timers that fire, and own records
tag_quota      limits how many bytes a user may store under one tag
"""
