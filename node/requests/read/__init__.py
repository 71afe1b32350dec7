"""The read path: when a read may be served, and how its page is built.

reads          consistency levels and fair scheduling
long_polls     reads that wait for new events
waiter_limit   the limit on long polls, and which one to evict
pages          builds the result of each kind of read, with the engine in `storage.reading`
"""
