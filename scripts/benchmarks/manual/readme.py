"""The README's figures. They are read from docs/performance.md, so the two cannot differ."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress

from scripts.benchmarks.manual.blocks import block
from scripts.benchmarks.manual.tables import markdown, number, rows_of, shown

BLOCK = "figures"
_WORKLOADS = {
    "batches of 1000 (events/s)": "events/s in batches of 1000",
    "64 writers (appends/s)": "single appends/s, 64 writers",
    "one writer (appends/s)": "single appends/s, one writer",
}


def _machine(page: str) -> str:
    run = {row["run"]: row["value"] for row in rows_of(block(page, "machine"))}
    return f"Machine: {run['processor']}. Software: {run['software']}. Disk: {run['disk']}."


def _peers(page: str) -> str:
    measured = {row.pop("workload"): row for row in rows_of(block(page, "peers"))}
    rates = {
        workload: {system: number(cell) for system, cell in measured[workload].items() if cell != "-"}
        for workload in _WORKLOADS
    }
    rows = [
        {"three servers": title}
        | {
            one: shown(rates[workload][one]) if one in rates[workload] else "-"
            for one in measured[workload]
        }
        for workload, title in _WORKLOADS.items()
    ]
    alone = rates["one writer (appends/s)"]
    ahead = [system for system, rate in alone.items() if rate > alone["allsource"]]
    if not ahead:
        return markdown(rows)
    who = "every other system is" if len(ahead) == len(alone) - 1 else f"{' and '.join(ahead)} came out"
    return f"{markdown(rows)}\n\nWith one writer, {who} ahead of allsource."


def _lists(page: str) -> str:
    rows = {row["workload"]: row for row in rows_of(block(page, "three-nodes"))}
    share = rows["lists of 1000 `NewEvent`, eight in flight"]["rate, relative to `EventBatch`"]
    return f"- The batches are passed as an `EventBatch`. Lists of `NewEvent` reach {share} of that rate."


def _in_memory(page: str) -> str:
    rows = {
        (row["store"], row["events as"], row["per append"]): row for row in rows_of(block(page, "bulk"))
    }
    row = rows["embedded, in memory", "`EventBatch`", "1000"]
    return (
        f"- Embedded and in memory, it stores {row['events/s']} events/s in batches of 1000, beside queries"
        f" with a p99 of {row['query p99']}."
    )


def _replay(page: str) -> str:
    return f"- A subscription to three nodes replays {rows_of(block(page, 'subscriptions'))[0]['result']}."


def _growth(page: str) -> str:
    row = rows_of(block(page, "growth"))[-1]
    return (
        f"- With {row['events stored']} events stored, a failover takes {row['failover']} and a restart"
        f" {row['restart']}."
    )


def _recorded(page: str, *parts: Callable[[str], str]) -> Iterator[str]:
    for part in parts:
        with suppress(LookupError, ValueError):
            yield part(page)


def figures(page: str) -> str:
    """The README's block. It leaves out what the page has no figure for."""
    lines = "\n".join(_recorded(page, _lists, _in_memory, _replay, _growth))
    results = "\n\n".join([*_recorded(page, _peers), lines]).strip()
    return "\n\n".join([*_recorded(page, _machine), results]) if results else "Not measured."
