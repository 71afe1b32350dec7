"""The sections of docs/performance.md and docs/reference/benchmarks.md, in order, with their commands."""

from collections.abc import Callable, Iterable
from importlib.util import find_spec
from typing import NamedTuple

from scripts.benchmarks.manual import views
from scripts.benchmarks.peers.command import SYSTEMS
from scripts.benchmarks.peers.system import Unavailable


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


def _workloads(names: Iterable[str]) -> str:
    return " ".join(f"--workload {name}" for name in names)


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
    "peers": Section(
        "scripts/bench_peers.py",
        None,
        usual="--rounds 3 --seconds 1",
        quick="--rounds 1 --seconds 0.1 --warm-up 1",
        long="--rounds 5 --seconds 3 --warm-up 600",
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
    "replay": Section(
        "scripts/bench.py replay",
        views.subscriptions,
        usual="--events 3000000",  # each partition exceeds `storage.copy_bytes_min`, and arrives as tables
        quick="--events 1000 --seconds 0.2",
        long="--events 10000000",
    ),
    "interfaces": Section(
        f"scripts/bench.py interfaces {' '.join(views.INTERFACES)}",
        views.interfaces,
        usual="",
        quick="--scale 0.01",
        long="--scale 3",
    ),
    "conditions": Section(
        "scripts/bench.py conditions",
        views.conditions,
        usual="--rounds 3 --seconds 1",
        quick="--rounds 1 --seconds 0.2 --writers 4",
        lacks=_umadb,
    ),
    "outbox": Section(
        "scripts/bench.py outbox",
        views.unchanged,
        usual="--rows 5000 --seconds 5 --per-second 200",
        quick="--rows 20 --seconds 0.1 --writers 2",
    ),
    "database": Section(
        "scripts/bench.py database --only rates groups",
        str.strip,
        usual="--rounds 3 --seconds 3 --per-second 20 300",
        quick="--rounds 1 --seconds 0.2 --per-second 20 --idle 0.2 --groups 2",
    ),
    "read-models": Section(
        "scripts/bench.py read_models --only read_model",
        str.strip,
        usual="--backlog 20000 --seconds 3",
        quick="--backlog 10 --groups 2 --per-second 20 --seconds 0.2",
    ),
}
