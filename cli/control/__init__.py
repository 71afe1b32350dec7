"""Runs nodes as local processes, for `launch`, the drills, the benchmark and the tests.

- `processes` starts, signals and monitors one node; `cluster` does so for a whole cluster.
- `adopted` finds a node that another program started.
- `status` parses a node's cluster status.
- `scratch` creates a temporary cluster for one command; `ports` finds free ports for it.
"""
