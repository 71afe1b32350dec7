"""What the manual shows of each command's output.

A workload has its absolute figure in one section. Many benchmarks also measure such a workload as their
baseline, with a somewhat different result each. Their views keep only the ratios to that baseline.
"""

import json
import re
from typing import Any

from scripts.benchmarks.manual.tables import Row, markdown, number, ratio, rounded, rows_of, shown

THREE_NODES = {
    "1-writer": "one writer",
    "64-writers": "64 writers, one stream each",
    "64-writers-exact": "64 writers with expected versions, over 5,000 streams",
    "1024-in-flight": "1024 appends in flight, one stream each",
    "batches-of-100": "lists of 100 `NewEvent`, eight in flight",
    "batches-of-1000": "lists of 1000 `NewEvent`, eight in flight",
    "event-batches": "an `EventBatch` of 1000, eight in flight",
    "read-1": "one reader of ten events, linearizable",
    "read-1-local": "one reader of ten events, local",
    "read-64": "64 readers, linearizable",
    "scan": "a scan of all partitions",
}
COMPILED = ("1-writer", "64-writers", "event-batches")
INTERFACES = {
    "client.append": "`append`, 64 writers",
    "client.read": "`read_stream` of a short stream",
    "client.scan": "`scan`",
    "client.scan_ordered": "`scan(ordered=True)`",
    "client.find_rare": "`find` of about ten events",
    "client.event_json": "`Event.json`",
    "blocking.read": "`BlockingClient.read_stream`",
    "typed.dataclass_encode": "encoding a typed event",
    "command.aggregate": "`Aggregate.update`",
    "snapshot.load": "`Aggregate.load` from a snapshot",
    "timer.fire": "setting, firing and delivering a timer",
    "group.catch_up": "a consumer group with a backlog",
    "blocking.group_catch_up": "the same in a `BlockingClient`",
    "read_model.sqlite": "rebuilding a read model in SQLite",
    "outbox.relay": "the relay of an outbox",
    "rocksdb.append": "embedded `append`, 64 writers",
    "pg.append": "`append` to a database, 64 writers",
    "pg.batch": "an `EventBatch` to a database",
    "pg.read": "`read_stream` from a database",
    "pg.find_rare": "`find` in a database",
    "http.append": "an append over HTTP",
    "http.read": "a short stream over HTTP",
    "http.log_default": "`GET /v1/log`",
    "http.sse": "server-sent events",
    "ts.append": "TypeScript's `append`, 64 writers",
    "ts.read_all": "TypeScript's `readAll`",
    "ts.consume": "TypeScript's `consume`",
    "cli.status": "`allsource status`",
    "cli.read_all_json": "`allsource read --all-streams --json`",
    "cli.export": "`allsource export`",
    "cli.import_jsonl": "`allsource import`",
    "import.client": "`from allsource import Client`",
    "pytest.working": "a test with a consumer",
}
_STORES = {
    "memory": "embedded, in memory",
    "rocksdb": "embedded, with fsync",
    "node-rocksdb": "one node, with fsync",
}


def _figure(value: float, unit: str) -> str:
    """Two significant digits below 100, and three above."""
    return f"{shown(value)} {unit}" if value >= 9.95 else f"{value:#.2g} {unit}"


def _bracketed(cell: str) -> str:
    """The ratio in `1,234 (0.56)`."""
    return "".join(re.findall(r"\((.+)\)", cell)) or "-"


def _results(output: str) -> dict[str, dict[str, Any]]:
    return {result["workload"]: result for result in json.loads(output)["results"]}


def _cpu(seconds_per_1000: float) -> str:
    return _figure(1000 * seconds_per_1000, "us")


def unchanged(output: str) -> str:
    return markdown(rows_of(output))


def bulk(output: str) -> str:
    return markdown(
        {
            "store": _STORES[row["store"]],
            "events as": row["events as"],
            "per append": row["per append"],
            "events/s": rounded(row["events/s"]),
            "query p99": f"{row['p99 ms']} ms",
        }
        for row in rows_of(output)
    )


def embedded(output: str) -> str:
    def cells(row: Row) -> Row:
        (_, workload), (_, ours), *peers = row.items()
        rate = "see the table above" if "batches" in workload else rounded(ours)
        ratios = {f"ratio to {name}": _bracketed(cell) for name, cell in peers}
        return {"workload": workload, "allsource, events/s": rate, **ratios}

    return markdown(map(cells, rows_of(output)))


def three_nodes(output: str) -> str:
    results = _results(output)

    def cells(name: str) -> Row:
        result, base = results[name], results["event-batches"]["per_second"]
        return {
            "workload": THREE_NODES[name],
            **{p: "" if name == "scan" else _figure(result[f"{p}_ms"], "ms") for p in ("p50", "p99")},
            "nodes' CPU": f"{_cpu(result['server_cpu_s_per_1000'])} per {result['unit']}",
            "rate, relative to `EventBatch`": ratio(result["per_second"], base)
            if "batches" in name
            else "",
        }

    return markdown(map(cells, THREE_NODES))


def compiled(with_build: str, pure: str) -> str:
    sides = _results(with_build), _results(pure)
    return markdown(
        {
            "workload": THREE_NODES[name],
            "nodes' CPU, relative to pure Python": ratio(
                *(s[name]["server_cpu_s_per_1000"] for s in sides)
            ),
        }
        for name in COMPILED
    )


def growth(output: str) -> str:
    return markdown(
        {
            "events stored": f"{size['events']:,}",
            "append to a new stream": _cpu(size["append_server_cpu_s_per_1000"]),
            "read of a recently used stream": _cpu(size["reread_server_cpu_s_per_1000"]),
            "read of a random stream": _cpu(size["read_server_cpu_s_per_1000"]),
            "failover": _figure(size["failover_ms"], "ms"),
            "restart": _figure(size["restart_ms"] / 1000, "s"),
            "memory per node": f"{size['memory_mib']} MiB",
        }
        for size in json.loads(output)["growth"]
    )


def subscriptions(output: str) -> str:
    return markdown(
        {"workload": workload, "result": rounded(result), "cost": cost}
        for workload, result, cost in map(dict.values, rows_of(output))
    )


def interfaces(output: str) -> str:
    return markdown(
        {
            "feature": INTERFACES[row["row"]],
            "row": f"`{row['row']}`",
            "CPU us": rounded(row["us"]),
            "per": row["per"],
            "baseline": f"`{row['baseline']}`",
            "ratio": f"{number(row['ratio']):,.1f}",
        }
        for row in rows_of(output)
    )


def conditions(output: str) -> str:
    rows = rows_of(output)
    return markdown(
        {
            "store": row["store"],
            "appends": row["appends"],
            "rate, relative to its plain appends": row["of plain"],
            "relative to allsource's plain appends": row["of plain"]
            if row["store"] == "allsource"
            else ratio(number(row["per second"]), number(rows[0]["per second"])),
        }
        for row in rows[1:]
    )
