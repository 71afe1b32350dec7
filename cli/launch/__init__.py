"""`allsource launch`: runs every node of a config file as a child process on one machine.

- `command` connects the parts.
- `supervisor` starts, restarts and stops the children, and reports to a display.
- `watch` polls the nodes' status.
- `lines` is the display for pipes and JSON; `table` is the display for terminals, with process and disk
  statistics.
- `overview` and `layout` (both pure) compute the table's content.
- `demo` runs the sample traffic of `--demo`.

In production, run each `allsource node` under the machine's own supervisor.
"""
