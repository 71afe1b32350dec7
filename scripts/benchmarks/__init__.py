"""The benchmarks behind docs/performance.md that `allsource bench` does not cover.

`scripts/bench.py NAME` runs the module of that name, and `scripts/bench_peers.py` runs `peers`. `shared`
has the command line, the temporary clusters and the child processes. `interfaces` has a row for each
feature's CPU time. `manual` runs the benchmarks whose figures the manual shows, and writes its pages.
"""
