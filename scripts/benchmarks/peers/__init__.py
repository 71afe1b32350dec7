"""`scripts/bench_peers.py`: the same workloads on allsource and on other replicated stores.

- `command` runs the rounds, `workloads` measures and verifies one system, and `report` formats the results.
- `system` defines what the workloads need, and starts servers. `product`, `redis`, `postgres`, `etcd`,
  `jetstream` and `kafka` implement it. `kafka_servers` and `kafka_producers` belong to the last.
"""
