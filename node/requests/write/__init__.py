"""The leader's write path: deciding appends, batching them into log entries, and responding.

batcher        drains the queue, decides each append, and proposes one entry per partition
oversized      which appends may exceed the size limits: retries, timers that fire, and own records
pending        the open batch, the entries that wait for a quorum, and the responses to their appends
tag_quota      limits how many bytes a user may store under one tag
"""
