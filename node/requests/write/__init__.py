"""The leader's write path: deciding appends, batching them into log entries, and responding.

batcher        drains the queue, decides each append, and proposes one entry per partition
log_view       the log as those decisions must see it, including uncommitted appends
pending        a partition's open batch, and its entries that wait for a quorum
responder      responds to appends once they are committed
service_rate   estimates the queue delay, for load shedding
tag_quota      limits how many bytes a user may store under one tag
"""
