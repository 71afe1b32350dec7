"""Decides whether a soak test passed: takes measurements and returns violations."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from allsource.cli.numbers import percentile
from allsource.storage.model.printable import ranges

MIB = 1 << 20

P99_MAX_S = 0.25
"""The writer's p99 latency beside the abuse. It is a time and no multiple of the latency alone, because it
consists of time slices and undivided steps, which do not shrink with a quiet append."""
LOG_BYTES_MAX = 1_000_000
RSS_GROWTH_MAX = 192 * MIB
"""Allowed memory growth of a node in addition to `APPEND_BYTES`: RocksDB's block cache, which reads fill
(128 MiB by default, `storage.block_cache_bytes`), and 64 MiB of allocator overhead."""
APPEND_BYTES = 1024
"""What each append of the well-behaved writer may keep in a node's memory, in write buffers and in the
newest part of the log (`consensus.log.TAIL_BYTES_MAX`): 55,000 of them without any abuse added 50 MiB."""
DESCRIPTORS_GROWTH_MAX = 16
"""RocksDB opens and closes its own files."""


@dataclass
class NodeUsage:
    """One node at one moment."""

    rss: int
    """Bytes of memory."""
    descriptors: int
    log_bytes: int


def judge_nodes(
    before: Mapping[str, NodeUsage], after: Mapping[str, NodeUsage], appends: int = 0
) -> list[str]:
    """Memory, descriptors and logs are close to their earlier levels, allowing for `appends` more
    appends."""
    complaints = []
    rss_growth_max = RSS_GROWTH_MAX + appends * APPEND_BYTES
    for node_id, was in before.items():
        now = after[node_id]
        if now.rss - was.rss > rss_growth_max:
            complaints.append(
                f"{node_id}: memory {was.rss / MIB:.0f} MiB before, {now.rss / MIB:.0f} after"
            )
        if now.descriptors - was.descriptors > DESCRIPTORS_GROWTH_MAX:
            complaints.append(f"{node_id}: {was.descriptors} descriptors before, {now.descriptors} after")
        if now.log_bytes - was.log_bytes > LOG_BYTES_MAX:
            complaints.append(f"{node_id}: its log grew by {(now.log_bytes - was.log_bytes) / 1e6:.1f} MB")
    return complaints


def judge_writer(alone: Sequence[float], beside: Sequence[float], errors: Mapping[str, int]) -> list[str]:
    """The writer got responses, and got them in time beside the abuse. Latencies are in seconds."""
    complaints = [f"the writer got {code}, {n} times" for code, n in errors.items()]
    if not alone or not beside:
        return [*complaints, "the writer wrote nothing"]
    if (p99 := percentile(beside, 99)) > P99_MAX_S:
        times = p99 / percentile(alone, 99)
        complaints.append(f"the writer's p99 is {1000 * p99:.0f} ms, {times:.1f} times that of alone")
    return complaints


def judge_terms(before: Sequence[int], after: Sequence[int]) -> list[str]:
    """No partition held an election. Terms by partition."""
    if len(before) != len(after):
        return [f"{len(before)} partitions told their term before, {len(after)} after"]
    moved = [p for p, (was, now) in enumerate(zip(before, after, strict=True)) if was != now]
    return [f"elections in partitions {ranges(moved)}"] if moved else []
