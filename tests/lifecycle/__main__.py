"""`scripts/lifecycle`: run many seeds of the lifecycle test, or replay one."""

import argparse
import sys
import time
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context

from tests.lifecycle.run import LENGTH, STANDALONE, parse, run
from tests.lifecycle.steps import STEPS


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/lifecycle", description=__doc__)
    parser.add_argument("--seeds", type=int, default=1, help="how many seeds (default: 1)")
    parser.add_argument("--seed", type=int, default=0, help="the first seed (default: 0)")
    parser.add_argument(
        "--length", type=int, default=LENGTH, help=f"steps for each seed (default: {LENGTH})"
    )
    parser.add_argument("--steps", type=parse, help="run these steps instead of the seed's")
    parser.add_argument("--backend", choices=("rocksdb", "postgres", *STANDALONE), default="rocksdb")
    parser.add_argument("--processes", action="store_true", help="real processes with their own timers")
    parser.add_argument("--jobs", type=int, default=2, help="seeds at a time (default: 2)")
    options = parser.parse_args()
    if options.processes and options.backend in STANDALONE:
        parser.error("--processes needs nodes: only this process has the store's partitions and clock")
    command = f"scripts/lifecycle --backend {options.backend}" + " --processes" * options.processes
    seeds, began = range(options.seed, options.seed + options.seeds), time.monotonic()
    steps, seen, failed = Counter(dict.fromkeys(STEPS, 0)), Counter[str](), []
    with ProcessPoolExecutor(options.jobs, get_context("spawn")) as pool:
        for outcome in pool.map(
            partial(
                run,
                calls=options.steps,
                length=options.length,
                backend=options.backend,
                processes=options.processes,
            ),
            seeds,
        ):
            steps.update(call.name for call in outcome.calls)
            seen.update(outcome.seen)
            failed += [outcome.seed] * bool(outcome.failure)
            print(outcome.report(command) if outcome.failure else f"seed {outcome.seed} held", flush=True)
    for title, counts in (("steps", steps), ("situations", seen)):
        print(f"{title}:", ", ".join(f"{name} {count}" for name, count in counts.most_common()))
    print(f"{len(seeds) - len(failed)} of {len(seeds)} seeds held in {time.monotonic() - began:.0f} s")
    if failed:
        print("failed:", *failed)
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
