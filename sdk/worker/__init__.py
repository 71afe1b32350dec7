"""Runs consumers as a process: what `allsource worker` does, for programs that have their own entry point.

targets   finds the consumers that `module:name` stands for, and opens their clients
process   runs them until a signal or a failure, and bounds the stop
signals   catches the signals that stop it, but not in forked children
log       its log, beside the application's own logging
relays    the relays of outboxes, as jobs
health    the health endpoint
metrics   its page for Prometheus
measuring reads the groups, timers and outboxes for that page
"""

from allsource.worker.process import run_worker

__all__ = ["run_worker"]
