"""Drills: inject faults into a real cluster under load, then compare its data with its acknowledgements.

- `command` runs a drill, and `rounds` injects each fault and waits for recovery.
- `repairs` has the rounds in which nodes stay away or lose a disk, and their replicas are replaced.
- `filling` fills disks of different sizes and adds a node, on the file systems of `small_disks`.
- `writers` append events and record the results in a `history`.
- `readback` reads every replica, `checks` finds violations (pure), and `report` prints them.
- For `--report`, `timeline` records the faults and the leaders, and `page/` renders everything as HTML.

A drill uses only the client library, signals and the HTTP API. It relies on the cluster's own status only
to wait for recovery.

By default a drill uses a temporary cluster (`control.scratch`), which is kept only after a failure. With
in-memory storage a killed node stays down, because its peers reject a node that has lost its Raft votes;
the drill ends while a majority is left.
"""
