"""The read path: when a read may be served, and how its page is built.

reads          consistency levels and fair scheduling
cold           reads that wait for the disk
long_polls     reads that wait for new events, and the limit on them

`storage.reading.answers` builds the result of each kind of read.
"""
