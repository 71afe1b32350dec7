"""`allsource bench`: measures a cluster's performance as its clients see it.

- `command` runs the `workloads`, or the `growth` measurement, and formats the results.
- `clients` runs a workload in several processes.
- `events` generates the data, and `measure` times it and describes the machine.

All results come from the client library and real processes. The loops are closed: a worker sends its next
request when the previous one returns. CPU time comes from the kernel (`/proc/PID/stat`), separately for the
servers and the clients.
"""
