"""`scripts/soak`: minutes of mixed abuse of a cluster, with a well-behaved writer beside it.

Three real nodes run on this machine. The writer runs alone first, then alongside `abuse` (a separate
process), and then the cluster is left idle. The run passes if the writer's p99 latency stays below 250 ms,
no acknowledged event is missing, no election happens, memory and file descriptors return to
their earlier levels, and the logs grow by less than 1 MB. The slowest response to a probe is also reported.
"""

import argparse
import asyncio
import json
import random
import sys
import time
from pathlib import Path

from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.control.scratch import Scratch
from allsource.cli.numbers import percentile
from allsource.cli.targets import connect
from tests.soak.judge import NodeUsage, judge_nodes, judge_terms, judge_writer
from tests.soak.watch import NodeMonitor, loop_seconds, resource_usage, terms
from tests.soak.writer import Writers, fill

MIB = 1 << 20
CALM_S = 60.0
"""How long memory and file descriptors may take to return to normal after the abuse."""


async def soak(cluster: ClusterProcess, minutes: float, seed: int, kinds: list[str]) -> list[str]:
    """Run all phases. Returns the violations."""
    await cluster.start_all()
    async with connect(cluster.settings) as client:
        await fill(client, "warm")
        await Writers(client, "warm").run(10)
        alone = Writers(client, "alone")
        await _write(cluster, alone, 30, "alone")
        before = {node_id: resource_usage(cluster, node_id) for node_id in cluster.ids}
        terms_before = await terms(cluster)
        watch = NodeMonitor(cluster)
        watch.start()
        beside = Writers(client, "beside")
        abuse = asyncio.create_task(_abuse(cluster.config, minutes * 60, seed, kinds))
        await _write(cluster, beside, minutes * 60, "beside it")
        counts = await abuse
        await watch.stop()
        after = await _calm(cluster, before, len(beside.latencies))
        terms_after = await terms(cluster)
        missing = await alone.missing() + await beside.missing()
    _show(counts, alone, beside, watch, before, after)
    return [
        *[f"acknowledged and not there: {line}" for line in missing],
        *judge_writer(alone.latencies, beside.latencies, beside.errors),
        *judge_terms(terms_before, terms_after),
        *judge_nodes(before, after, len(beside.latencies)),
        *[f"{node_id} has ended" for node_id in cluster.ids if not cluster.nodes[node_id].running],
    ]


async def _write(cluster: ClusterProcess, writers: Writers, seconds: float, phase: str) -> None:
    """Run the writers, and print whether the nodes were busy or short of cores meanwhile."""
    before = loop_seconds(cluster)
    await writers.run(seconds)
    ran, waited = [(now - was) / seconds for was, now in zip(before, loop_seconds(cluster), strict=True)]
    print(f"event loops {phase}: each second they ran {ran:.2f} s and waited {waited:.2f} s for a core")


async def _abuse(config: Path, seconds: float, seed: int, kinds: list[str]) -> dict[str, int]:
    arguments = ["-m", "tests.soak.abuse", "--config", str(config)]
    arguments += ["--seconds", str(seconds), "--seed", str(seed)]
    arguments += [word for kind in kinds for word in ("--kind", kind)]
    process = await asyncio.create_subprocess_exec(
        sys.executable, *arguments, stdout=asyncio.subprocess.PIPE
    )
    try:
        out, _ = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    assert process.returncode == 0, "the abuser failed; its traceback is above"
    counts: dict[str, int] = json.loads(out)
    return counts


async def _calm(
    cluster: ClusterProcess, before: dict[str, NodeUsage], appends: int
) -> dict[str, NodeUsage]:
    """Wait until resource use is back to normal, or the time limit passes."""
    end = time.monotonic() + CALM_S
    while True:
        after = {node_id: resource_usage(cluster, node_id) for node_id in cluster.ids}
        if not judge_nodes(before, after, appends) or time.monotonic() > end:
            return after
        await asyncio.sleep(1)


def _show(
    counts: dict[str, int],
    alone: Writers,
    beside: Writers,
    watch: NodeMonitor,
    before: dict[str, NodeUsage],
    after: dict[str, NodeUsage],
) -> None:
    print("abuse:  " + ", ".join(f"{name} {n}" for name, n in sorted(counts.items())))
    for name, writers in (("alone", alone), ("beside it", beside)):
        took = writers.latencies
        shown = [1000 * percentile(took, percent) for percent in (50, 99, 100)]
        print(
            f"writer {name}: {len(took)} appends; p50, p99, max {' '.join(f'{ms:.1f}' for ms in shown)} ms"
        )
    for node_id, was in before.items():
        now, high, probes = after[node_id], watch.highest[node_id], watch.probes[node_id]
        print(
            f"{node_id}: memory {was.rss / MIB:.0f} -> {high.rss / MIB:.0f} -> {now.rss / MIB:.0f} MiB, "
            f"descriptors {was.descriptors} -> {high.descriptors} -> {now.descriptors}, "
            f"log +{(now.log_bytes - was.log_bytes) / 1000:.0f} kB, "
            f"probes p99 {1000 * percentile(probes.took, 99):.0f} longest {1000 * probes.longest:.0f} ms, "
            f"{probes.failed} unanswered"
        )


def main() -> int:
    parser = argparse.ArgumentParser(prog="scripts/soak", description=__doc__.split("\n\n")[0])
    parser.add_argument("--minutes", type=float, default=6.0)
    parser.add_argument("--config", type=Path, default=Path("config/three-nodes.yaml"))
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 30))
    parser.add_argument("--kind", action="append", default=[], help="this kind alone; repeatable")
    options = parser.parse_args()
    print(f"replay with: scripts/soak --minutes {options.minutes:g} --seed {options.seed}", flush=True)

    async def run(config: Path) -> list[str]:
        async with ClusterProcess(config) as cluster:
            return await soak(cluster, options.minutes, options.seed, options.kind)

    with Scratch(options.config, "soak") as scratch:
        complaints = asyncio.run(run(scratch.config))
        if complaints:
            scratch.keep()
    for line in complaints:
        print("FAILED: " + line)
    print("all held" if not complaints else f"{len(complaints)} complaints")
    return int(bool(complaints))


if __name__ == "__main__":
    sys.exit(main())
