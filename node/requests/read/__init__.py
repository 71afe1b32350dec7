"""The read path: when a read may be served, and how its page is built.

reads          consistency levels and fair scheduling
long_polls     reads that wait for new events
waiter_limit   the limit on long polls, and which one to evict
pages          builds the result of each kind of read
runs           collects a page's events from chunks, within the page's limits
scans          reads a partition by position and time
filters        selects parts of entries by event type and stream prefix
committed      finds the committed end of a stream or tag
listing        lists streams, and computes their statistics
rereads        caches the last page read from each stream
"""
