"""The sections of docs/performance.md and docs/reference/benchmarks.md, in order, with their commands."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterable
from importlib.util import find_spec
from typing import NamedTuple

from scripts.benchmarks.manual import views
from scripts.benchmarks.peers.command import SYSTEMS
from scripts.benchmarks.peers.system import Unavailable
from scripts.benchmarks.shared import ROOT


class Section(NamedTuple):
    command: str
    view: Callable[..., str] | None
    """Makes the block from the output of each command. A command without a view writes the block itself."""
    usual: str
    """The options of a run. Those of all sections together must fit the time in the command's help."""
    quick: str
    long: str = ""
    lacks: Callable[[], list[str]] = list
    """The optional programs that are missing. Without a required one, the command fails."""
    environments: tuple[str, ...] = ("",)
    """The command runs once with each."""

    def commands(self, size: str) -> list[str]:
        return [f"{one} {self.command} {getattr(self, size)}".strip() for one in self.environments]


def _peers() -> list[str]:
    missing = []
    for name, system in SYSTEMS.items():
        try:
            system()
        except Unavailable as error:
            missing.append(f"{name} was skipped: {error}")
    return missing


def _umadb() -> list[str]:
    return [] if find_spec("umadb") else ["UmaDB was skipped: pip install umadb"]


def _program(*names: str) -> Callable[[], list[str]]:
    return lambda: [] if any(map(shutil.which, names)) else [f"{names[0]} is not on the PATH"]


def _node() -> list[str]:
    return [] if shutil.which("node", path=_NODE_PATH) else ["Node.js is missing: run scripts/client-tools"]


def _workloads(names: Iterable[str]) -> str:
    return " ".join(f"--workload {name}" for name in names)


_NODE_PATH = os.pathsep.join([str(ROOT / ".toolchains/node/bin"), os.environ.get("PATH", "")])
_CHROMIUM = _program("chromium", "chromium-headless-shell")
_BENCH = "allsource bench --config config/three-nodes.yaml --json"
_PURE = "ALLSOURCE_PURE=1"

SECTIONS = {
    "bulk": Section(
        "scripts/bench.py headline --store memory rocksdb node-rocksdb",
        views.bulk,
        usual="--seconds 2",
        quick="--seconds 0.1 --batch 400",
        long="--seconds 5",
    ),
    "embedded": Section(
        "scripts/bench.py embedded --workload writer writers batches",
        views.embedded,
        usual="--rounds 4 --seconds 0.6",
        quick="--rounds 1 --seconds 0.1",
    ),
    "processes": Section(
        "scripts/bench.py processes",
        views.processes,
        usual="--rounds 4 --seconds 1.5",
        quick="--rounds 1 --seconds 0.5 --batch 10 --only gain",
    ),
    "peers": Section(
        "scripts/bench_peers.py",
        None,
        usual="--rounds 3 --seconds 1",
        quick="--rounds 1 --seconds 0.1",
        long="--rounds 5 --seconds 3",
        lacks=_peers,
    ),
    "three-nodes": Section(
        f"{_BENCH} {_workloads(views.THREE_NODES)}",
        views.three_nodes,
        usual="--rounds 3 --seconds 1",
        quick="--seconds 0.2",
        long="--rounds 5 --seconds 2",
    ),
    "compiled": Section(
        f"{_BENCH} {_workloads(views.COMPILED)}",
        views.compiled,
        usual="--rounds 3 --seconds 0.7",
        quick="--seconds 0.2",
        long="--rounds 5 --seconds 2",
        environments=("", _PURE),
    ),
    "profiles": Section(
        "scripts/bench.py profiles",
        views.unchanged,
        usual="--rounds 3 --seconds 1",
        quick="--rounds 1 --seconds 0.1",
        long="--rounds 20 --seconds 2",
    ),
    "growth": Section(
        _BENCH,
        views.growth,
        usual="--grow 100k,1M,5M --seconds 2",
        quick="--grow 1k --seconds 0.2",
        long="--grow 100k,1M,10M --seconds 4",
    ),
    "subscriptions": Section(
        "scripts/bench.py subscriptions",
        views.subscriptions,
        usual="--events 200000 --idle 10000 --seconds 5",
        quick="--events 1000 --idle 500 --seconds 0.2",
    ),
    "ordering": Section(
        "scripts/bench.py ordering",
        views.ordering,
        usual="--events 500000 --singles 50000 --rounds 3 --rate 1000 --seconds 5",
        quick="--events 500 --singles 100 --rounds 1 --rate 100 --seconds 0.2",
    ),
    "typescript": Section(
        "scripts/bench.py typescript",
        views.typescript,
        usual="--rounds 3 --seconds 0.7 --events 30000",
        quick="--rounds 1 --seconds 0.05 --events 500",
        lacks=_node,
    ),
    "find": Section(
        "scripts/bench.py find",
        views.find,
        usual="--small 100000 --large 3000000",
        quick="--small 200 --large 2000 --searches 2",
    ),
    "conditions": Section(
        "scripts/bench.py conditions",
        views.conditions,
        usual="--rounds 3 --seconds 1",
        quick="--rounds 1 --seconds 0.2 --writers 4",
        lacks=_umadb,
    ),
    "commands": Section(
        "scripts/bench.py commands",
        views.commands,
        usual="--rounds 7 --seconds 1",
        quick="--rounds 1 --seconds 0.2 --callers 2 --long 100",
    ),
    "timers": Section(
        "scripts/bench.py timers",
        views.timers,
        usual="--timers 300000 --failovers 3",
        quick="--timers 200 --failovers 1",
    ),
    "outbox": Section(
        "scripts/bench.py outbox",
        views.unchanged,
        usual="--rows 5000 --seconds 5 --per-second 200",
        quick="--rows 20 --seconds 0.1 --writers 2",
    ),
    "database": Section(
        "scripts/bench.py database",
        str.strip,
        usual="--rounds 3 --seconds 3",
        quick="--rounds 1 --seconds 0.2 --per-second 20 --idle 0.2 --groups 2",
    ),
    "read-models": Section(
        "scripts/bench.py read_models",
        str.strip,
        usual="--backlog 20000 --seconds 3",
        quick="--backlog 10 --groups 2 --per-second 20 --seconds 0.2",
    ),
    "contexts": Section(
        "scripts/bench.py contexts",
        views.unchanged,
        usual="--rounds 7 --appends 1280",
        quick="--rounds 1 --appends 64",
    ),
    "importing": Section(
        "scripts/bench.py importing",
        views.unchanged,
        usual="--rows 100000 --history 10000",
        quick="--rows 100 --history 20",
    ),
    "console-pages": Section(
        "scripts/bench.py console --only pages",
        views.unchanged,
        usual="--rounds 9",
        quick="--rounds 1 --streams 200 --events 200",
        lacks=_CHROMIUM,
    ),
    "console-cpu": Section(
        "scripts/bench.py console --only cpu",
        views.unchanged,
        usual="--tabs 5 --seconds 2 --rate 10",
        quick="--tabs 1 --seconds 0.1",
        lacks=_CHROMIUM,
    ),
    "joining": Section(
        "scripts/bench.py joining",
        views.joining,
        usual="--rounds 1 --events 1000000",
        quick="--rounds 1 --events 1000",
    ),
    "retention": Section(
        "scripts/bench.py retention --only level",
        views.retention,
        usual="--age 8 --turnovers 7 --rate 3000",
        quick="--age 1 --turnovers 2",
        long="--age 60 --turnovers 10 --rate 3000",
        environments=("ALLSOURCE__STORAGE__BLOCK_CACHE_BYTES=8MiB",),
    ),
    "scavenging": Section(
        "scripts/bench.py retention --only cost",
        views.scavenging,
        usual="--rounds 3 --seconds 2",
        quick="--rounds 1 --seconds 0.3 --age 1",
        long="--rounds 10",
    ),
    "tls": Section(
        "scripts/bench.py tls",
        views.tls,
        usual="--rounds 3 --seconds 0.7",
        quick="--rounds 1 --seconds 0.2",
    ),
    "stalls": Section("scripts/bench.py stalls", views.stalls, usual="", quick="", environments=(_PURE,)),
    "fairness": Section(
        "scripts/bench.py fairness",
        views.fairness,
        usual="--rounds 2 --seconds 1.5",
        quick="--rounds 1 --seconds 0.2 --only reads",
    ),
    "fairness-http": Section(
        "scripts/bench.py fairness --http --config config/three-nodes.yaml --only appends",
        views.fairness,
        usual="--rounds 2 --seconds 1.5",
        quick="--rounds 1 --seconds 0.2",
    ),
    "postgres": Section(
        "scripts/bench.py storage --backend postgres",
        views.postgres,
        usual="--rounds 200 --entries 1000",
        quick="--rounds 20 --entries 100",
    ),
}
