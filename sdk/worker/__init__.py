"""Runs consumers as a process: what `allsource worker` does, for programs that have their own entry point.

targets   finds the consumers that `module:name` stands for, and opens their clients
process   runs them until a signal or a failure, and bounds the stop
in_process  runs them during a block of an application
blocks    lets `with` enter such a block
jobs      their tasks, and the graceful stop
signals   catches the signals that stop it, but not in forked children
log       its log, beside the application's own logging
relays    the relays of outboxes, as jobs
health    the health endpoint
metrics   its page for Prometheus
measuring reads the groups, timers and outboxes for that page
"""

from allsource.worker.in_process import BlockingWorkers, Workers, running
from allsource.worker.process import run_worker

__all__ = ["BlockingWorkers", "Workers", "run_worker", "running"]
