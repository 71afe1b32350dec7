"""The README's figures. They are read from docs/performance.md, so the two cannot differ."""

import re
from collections.abc import Callable, Iterator
from contextlib import suppress

from scripts.benchmarks.manual.blocks import block, has_block
from scripts.benchmarks.manual.tables import markdown, number, rows_of, shown, tables

BLOCK = "figures"
SEPARATE_RUN = "Measured in a separate run."
_WORKLOADS = {
    "batches of 1000 (events/s)": "events/s in batches of 1000",
    "64 writers (appends/s)": "single appends/s, 64 writers",
    "one writer (appends/s)": "single appends/s, one writer",
    "scan of single appends (events/s)": "events/s in a scan of single appends",
}
_ABOUT_EQUAL = 0.1
"""A smaller relative difference between two rates is not worth a number."""


def _run_of(page: str, name: str) -> dict[str, str]:
    """The facts of a block's run: those of the page, except what `Page.differences` has noted."""
    run = {row["run"]: row["value"] for row in rows_of(block(page, "machine"))}
    remark = (
        block(page, name).partition(SEPARATE_RUN)[2].partition("\n")[0] if has_block(page, name) else ""
    )
    noted = re.findall(r"(\w+): (.+?)\.(?= \w+: |$)", remark)
    return run | {fact.lower(): value for fact, value in noted}


def _machine(page: str) -> str:
    run = _run_of(page, "peers")
    return f"Machine: {run['processor']}. Software: {run['software']}. Disk: {run['disk']}."


def _line(page: str, name: str, text: str) -> str:
    """A list item with a block's figure. It names the processor if that is not the one of `_machine`."""
    processor = _run_of(page, name)["processor"]
    is_same = processor == _run_of(page, "peers")["processor"]
    return f"- {text}." if is_same else f"- {text} (on {processor.partition(',')[0]})."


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
    who = f"{' and '.join(ahead)} {'is' if len(ahead) == 1 else 'are'}"
    if len(ahead) == len(alone) - 1:
        who = "every other system is"
    return f"{markdown(rows)}\n\nWith one writer, {who} faster than allsource."


def _weaker(page: str) -> str:
    """The best rates of each system's variants in the table of weaker guarantees."""
    measured = {row.pop("workload"): row for row in tables(block(page, "peers"))[1]}
    rows = []
    for workload, title in _WORKLOADS.items():
        best: dict[str, float] = {}
        for variant, cell in measured[workload].items():
            system = variant.partition(",")[0]
            best[system] = max(best.get(system, 0), number(cell))
        rows.append({"three servers": title} | {system: shown(rate) for system, rate in best.items()})
    return f"Without waiting for a replica's fsync, in each system's fastest setup:\n\n{markdown(rows)}"


def _kafka(page: str) -> str:
    if "Kafka" not in rows_of(block(page, "peers"))[0]:
        raise LookupError("Kafka")
    return "- Kafka checks no versions, and this setup understates it. By default it does not fsync."


def _lists(page: str) -> str:
    rows = {row["workload"]: row for row in rows_of(block(page, "three-nodes"))}
    gain = number(rows["lists of 1000 `NewEvent`, eight in flight"]["rate, relative to `EventBatch`"]) - 1
    speed = f"{abs(gain):.0%} {'faster' if gain > 0 else 'slower'}"
    if abs(gain) < _ABOUT_EQUAL:
        speed = "about as fast"
    return _line(
        page, "three-nodes", f"allsource's batches use `EventBatch`. A list of `NewEvent` is {speed}"
    )


def _in_memory(page: str) -> str:
    rows = {
        (row["store"], row["events as"], row["per append"]): row for row in rows_of(block(page, "bulk"))
    }
    row = rows["embedded, in memory", "`EventBatch`", "400"]
    text = (
        f"An embedded store in memory takes {row['events/s']} events/s in batches of 400. Meanwhile, it"
        f" answers 99% of short reads within {row['query p99']}"
    )
    return _line(page, "bulk", text)


def _replay(page: str) -> str:
    """The rate for single appends, or that for batches if the page has no other."""
    try:
        name, rows, shape = "replay", rows_of(block(page, "replay")), "single labelled appends"
    except LookupError, ValueError:
        name, rows, shape = "subscriptions", rows_of(block(page, "subscriptions")), "batches"
    return _line(page, name, f"A subscription to three nodes replays {shape} at {rows[0]['result']}")


def _replacement(page: str) -> str:
    row = rows_of(block(page, "replay"))[-1]
    return _line(page, "replay", f"{row['workload'].capitalize()} takes {row['result']}")


def _growth(page: str) -> str:
    """The README's only failover time. The comparison with other systems has one under full load."""
    row = rows_of(block(page, "growth"))[-1]
    text = (
        f"In a cluster with {row['events stored']} events, a failover takes {row['failover']}. A node"
        f" restarts in {row['restart']}"
    )
    return _line(page, "growth", text)


def _recorded(page: str, *parts: Callable[[str], str]) -> Iterator[str]:
    for part in parts:
        with suppress(LookupError, ValueError):
            yield part(page)


def figures(page: str) -> str:
    """The README's block. It leaves out what the page has no figure for."""
    lines = "\n".join(_recorded(page, _kafka, _lists, _in_memory, _replay, _growth, _replacement))
    results = "\n\n".join([*_recorded(page, _peers, _weaker), lines]).strip()
    return "\n\n".join([*_recorded(page, _machine), results]) if results else "Not measured."
