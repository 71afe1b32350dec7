"""concurrency: threads and background tasks that cannot leave a caller waiting.

Modules
    threads          OS threads and wake-ups that also work under gevent and after the main thread has ended
    loop_thread      `LoopThread`: the event loop behind every blocking API
    event_loop       uvloop where it is installed, and restarts of background tasks
    background_task  `BackgroundTask`: work that repeats while its store is open
    tasks            runs many requests with a bounded number in flight
    processes        worker processes, for a node and for commands
    exiting          pauses the threads just before the interpreter finalizes

Constraints
    The client imports this package, so it uses only the standard library and pure modules. It uses gevent
    only if the application has applied gevent's monkey patches, and uvloop only on request.
"""
