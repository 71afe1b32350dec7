"""timer_rules: what an append, a handler or an import does to timers.

Modules
    timed_append   the entry point: completes the decision on an append, and recognizes its retry
    timer_changes  what the append asks of one stream, and what that does to the stream's record
    timer_plan     which of those changes a handler makes when its events are delivered again
    timer_imports  what an import does to the timers of a stream

The public types are in `model.timers`, and the stored form is in `model.timer_state`.

Constraints
    Pure, like all of `model`. "Timers in handlers" and "Import" in docs/guarantees.md are the contracts.
    The rules for redelivered handlers and for imports that go beyond them are best effort. They get no
    new rules: a case outside the contracts is not a fault.
"""
