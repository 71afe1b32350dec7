"""blocking: derives the blocking APIs from the asynchronous ones.

Modules
    forwarding   derives the methods of a blocking class
    lazy_thread  `LazyThread`: connects a blocking client at its first use in each process

The thread with the event loop is `storage.concurrency.loop_thread`.
"""
