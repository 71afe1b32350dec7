"""The benchmarks run against real servers, and leave nothing behind. Their figures are not checked.

CI runs a row of `interfaces`, and the comparison with a peer. It only loads the others, which are slow.
"""

import os
import re
import signal
import subprocess
import sys
import tempfile
from contextlib import AsyncExitStack, suppress
from importlib.util import find_spec
from pathlib import Path
from xml.etree import ElementTree

import pytest

from integration.deploy.tools import ROOT, TOOLS, attempt, run, unavailable, wait_for
from scripts.bench import NAMES, main
from scripts.benchmarks.manual.blocks import markers
from scripts.benchmarks.manual.tables import tables
from scripts.benchmarks.peers.command import SYSTEMS
from scripts.benchmarks.peers.report import BLOCK, CHART
from scripts.benchmarks.peers.system import Servers, Unavailable
from scripts.benchmarks.peers.workloads import WORKLOADS
from tests.storage.postgres_server import BIN_VARIABLE
from tests.support.samples import slow_after
from tests.support.toolchains import node

pytestmark = [
    pytest.mark.tooling,
    pytest.mark.skipif(sys.platform != "linux", reason="the benchmarks need Linux"),
]

PEERS = (sys.executable, ROOT / "scripts/bench_peers.py", "--rounds", "1", "--warm-up", "1")
WINDOW_S = "3"
"""For a rate that must not be zero. On a busy machine, one sync can take more than a second."""


@pytest.fixture
def scratch(monkeypatch):
    """The benchmark's temporary directory. PostgreSQL's user could not reach pytest's."""
    with tempfile.TemporaryDirectory(prefix="allsource-test-") as directory:
        os.chmod(directory, 0o755)
        monkeypatch.setenv("TMPDIR", directory)
        yield Path(directory)


def processes(scratch: Path) -> list[str]:
    """The processes that work in the directory or name it in their command line."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if f"{scratch}/" in f"{(process / 'cwd').readlink()} {(process / 'cmdline').read_bytes()!r}":
                found.append(process.name)
    return found


def system_of(name: str):
    try:
        return SYSTEMS[name]()
    except Unavailable as error:
        unavailable(f"{error} (or run scripts/deploy-tools)")


@pytest.mark.parametrize("name", slow_after(1, dict.fromkeys(["redis", *SYSTEMS])))
def test_a_system_is_measured_and_published(name, scratch, tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(TOOLS / "bin"), prepend=os.pathsep)
    if name == "etcd" and not find_spec("aetcd"):
        pytest.skip("needs etcd and its client aetcd, which the lock file does not have")
    if name.startswith("kafka") and "KAFKA_HOME" not in os.environ:
        pytest.skip("needs Kafka: run scripts/peer-tools")
    system, page = system_of(name), tmp_path / "page.md"
    page.write_text("\n".join([*markers(BLOCK), ""]))
    keys = [key for key in WORKLOADS if (name, key) != ("nats", "failover")]  # its election takes seconds
    done = attempt(*PEERS, "--seconds", "0.1", "--only", name, "--page", page, "--workload", *keys)
    assert done.returncode == 0, done.stderr
    measured = [key for key in keys if key not in system.unsupported]
    assert [key for key in WORKLOADS if f"| {WORKLOADS[key].title} (" in page.read_text()] == measured
    assert system.description in page.read_text()
    assert len(ElementTree.parse(page.with_name(CHART)).findall("{*}g")) == len(measured)
    assert (processes(scratch), list(scratch.iterdir())) == ([], [])


@pytest.mark.parametrize(("name", "number"), [("postgres", signal.SIGINT), ("redis", signal.SIGKILL)])
def test_an_interrupted_run_leaves_no_server(name, number, scratch):
    system_of(name)
    command = [*PEERS, "--seconds", "100", "--only", name, "--workload", "writer", "--print-only"]
    # pytest may have been started with SIGINT ignored
    with subprocess.Popen(
        command, preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL)
    ) as bench:
        try:
            wait_for(lambda: list(scratch.glob(f"*/{name}2.log")) and processes(scratch), "the servers")
            bench.send_signal(number)
            status = bench.wait(60)
        finally:
            bench.kill()
    wait_for(lambda: not processes(scratch), "the servers to exit")
    if number == signal.SIGINT:
        assert (status, list(scratch.iterdir())) == (130, [])


@pytest.mark.parametrize("name", NAMES)
def test_a_benchmark_loads_and_describes_its_options(name, capsys):
    with pytest.raises(SystemExit, match="0"):
        main([name, "--help"])
    assert f"usage: bench.py {name}" in capsys.readouterr().out


def test_interfaces_are_measured_although_a_row_fails(scratch, monkeypatch):
    monkeypatch.setenv(BIN_VARIABLE, str(scratch))  # it has no PostgreSQL
    rows = ("plain.pg_read", "client.scan", "--scale", "0.01")
    done = attempt(sys.executable, ROOT / "scripts/bench.py", "interfaces", *rows)
    assert done.returncode == 1, done.stderr
    assert [(row["row"], row["baseline"]) for row in tables(done.stdout)[0]] == [
        ("client.scan", "plain.decode")
    ]
    assert (processes(scratch), list(scratch.iterdir())) == ([], [])


@pytest.mark.slow
@pytest.mark.timeout(1800)  # it needs three minutes of CPU time
def test_every_row_of_the_interfaces_does_its_work(scratch):
    node()
    run(sys.executable, ROOT / "scripts/bench.py", "interfaces", "--scale", "0.01", timeout=1780)
    assert (processes(scratch), list(scratch.iterdir())) == ([], [])


@pytest.mark.slow
def test_the_headline_has_a_row_for_each_store_and_form(scratch):
    options = ("--seconds", "0.2", "--batch", "100", "--store", "rocksdb", "node-rocksdb")
    table = run(sys.executable, ROOT / "scripts/bench.py", "headline", *options)
    rows = [line.strip("| ").split(" | ") for line in table.splitlines()[2:]]
    assert [row[:2] for row in rows] == [
        [store, form] for store in ("rocksdb", "node-rocksdb") for form in ("`EventBatch`", "`NewEvent`")
    ]
    assert all(int(row[3].replace(",", "")) > 0 for row in rows)
    assert (processes(scratch), list(scratch.iterdir())) == ([], [])


@pytest.mark.slow
def test_single_appends_are_replayed_and_a_node_is_replaced(scratch):
    options = ("--events", "1000", "--seconds", "0.2")
    (rows,) = tables(run(sys.executable, ROOT / "scripts/bench.py", "replay", *options))
    assert [row["measured"].split()[1] for row in rows] == ["events/s", "events/s", "s"]
    assert (processes(scratch), list(scratch.iterdir())) == ([], [])


@pytest.mark.slow
def test_a_service_on_a_directory_is_measured_beside_the_library(scratch):
    options = ("--rounds", "1", "--seconds", "0.2", "--events", "100")
    table = run(sys.executable, ROOT / "scripts/bench.py", "service", *options)
    ratios = [float(line.split(" | ")[3]) for line in table.splitlines()[2:]]
    assert [ratio > 0 for ratio in ratios] == [True] * 3
    assert (processes(scratch), list(scratch.iterdir())) == ([], [])


@pytest.mark.slow
def test_the_embedded_store_is_measured_beside_its_peers(scratch):
    options = ("--rounds", "1", "--seconds", "0.2", "--workload", "writer", "queries-400")
    table = run(sys.executable, ROOT / "scripts/bench.py", "embedded", *options)
    durable, in_memory = [line.strip("| ").split(" | ")[1:] for line in table.splitlines()[2:]]
    assert [cell[0].isdigit() for cell in durable + in_memory] == [True] * 4 + [False] * 2
    assert (processes(scratch), list(scratch.iterdir())) == ([], [])


@pytest.mark.slow
def test_conditional_appends_are_compared_with_plain_ones(scratch):
    options = ("--rounds", "1", "--seconds", WINDOW_S, "--writers", "4")
    table = run(sys.executable, ROOT / "scripts/bench.py", "conditions", *options)
    rates = re.findall(r"allsource\D+([\d,]+)", table)
    assert len(rates) == 3
    assert "0" not in rates
    assert (processes(scratch), list(scratch.iterdir())) == ([], [])


@pytest.mark.slow
@pytest.mark.timeout(900)  # it needs a minute of CPU time
def test_requests_at_their_limits_are_accepted_and_measured(scratch):
    table = run(sys.executable, ROOT / "scripts/bench.py", "stalls", "--bound-ms", "1e9", timeout=880)
    kinds = re.findall(r"^(append|timers|HTTP|subscribe|group|backup)\b.* \d+ *$", table, re.MULTILINE)
    assert len(kinds) >= 40
    assert len(set(kinds)) == 6
    assert (processes(scratch), list(scratch.iterdir())) == ([], [])


@pytest.mark.slow
def test_timers_are_measured_beside_a_cluster_without_them(scratch):
    options = ("--timers", "200", "--per-stream", "2", "--failovers", "1")
    table = run(sys.executable, ROOT / "scripts/bench.py", "timers", *options)
    assert len(re.findall(r"(?:appends|failovers?)(?:\W+[1-9]\d*){2}", table)) == 3
    assert (processes(scratch), list(scratch.iterdir())) == ([], [])


@pytest.mark.slow
def test_the_relay_of_an_outbox_is_measured(scratch):
    options = ("--rows", "20", "--seconds", "0.1", "--writers", "2")
    table = run(sys.executable, ROOT / "scripts/bench.py", "outbox", *options)
    assert re.search(r"^2 +[1-9][\d,]* +\d+ +\d+ *$", table, re.MULTILINE)
    assert (processes(scratch), list(scratch.iterdir())) == ([], [])


@pytest.mark.slow
def test_a_database_is_measured_beside_a_node_and_the_library(scratch):
    options = ("--rounds", "1", "--seconds", "0.2", "--per-second", "20", "--idle", "0.2")
    output = run(sys.executable, ROOT / "scripts/bench.py", "database", *options)
    commands, delivery, groups, first, idle = tables(output)
    assert [len(rows) for rows in (commands, delivery, groups, first, idle)] == [3, 3, 2, 1, 2]
    assert all(float(row["p50 ms"].replace(",", "")) > 0 for row in delivery + first)
    assert all(int(row["connections"]) > 0 for row in idle)
    assert (processes(scratch), list(scratch.iterdir())) == ([], [])


@pytest.mark.slow
def test_read_models_are_measured_in_both_styles_and_stores(scratch):
    options = ("--backlog", "10", "--groups", "2", "--per-second", "20", "--seconds", "0.2")
    (rows,) = tables(run(sys.executable, ROOT / "scripts/bench.py", "read_models", *options))
    assert [float(row["handled/s at 20/s"]) > 0 for row in rows] == [True] * 4
    assert (processes(scratch), list(scratch.iterdir())) == ([], [])


@pytest.mark.slow
def test_the_maintenance_of_a_store_is_measured(scratch):
    options = ("--events", "500", "--idle", "0.1")
    (rows,) = tables(run(sys.executable, ROOT / "scripts/bench.py", "upkeep", *options))
    assert all(float(row["CPU s"]) > 0 for row in rows[-4:])
    assert rows[-1]["operation"] == "new replica"
    assert (processes(scratch), list(scratch.iterdir())) == ([], [])


@pytest.mark.slow
def test_two_processes_are_compared_with_one(scratch):
    options = ("--only", "gain", "--rounds", "1", "--batch", "10", "--partitions", "4")
    table = run(sys.executable, ROOT / "scripts/bench.py", "processes", "--seconds", WINDOW_S, *options)
    rows = [line.split() for line in table.splitlines()[1:]]
    assert [row[:2] for row in rows] == [["1", "1"], ["1", "2"]]
    assert all(int(row[2].replace(",", "")) > 0 for row in rows)
    assert (processes(scratch), list(scratch.iterdir())) == ([], [])


@pytest.mark.slow
def test_the_idle_cost_is_measured_with_slower_heartbeats_where_needed(scratch):
    options = ("--nodes", "3", "--seconds", "0.3", "--heartbeats-per-core", "30")
    table = run(sys.executable, ROOT / "scripts/bench.py", "idle", *options)
    assert re.search(r"\| 3 \| 32 \| [12]00 \| \d+ \| [1-9]\d+ \| [\d.]+% \|", table)
    assert (processes(scratch), list(scratch.iterdir())) == ([], [])


async def test_a_server_that_misses_the_first_signal_is_stopped(tmp_path):
    program = (
        "import signal as s, time;"
        "s.signal(s.SIGTERM, lambda *_: s.signal(s.SIGTERM, s.SIG_DFL));"
        "print('ready', flush=True); time.sleep(60)"
    )
    async with AsyncExitStack() as stack:
        server = Servers(tmp_path, stack, signal.SIGTERM).start("deaf", sys.executable, "-c", program)
        wait_for(lambda: "ready" in (tmp_path / "deaf.log").read_text(), "the server")
    assert await server.ended(60) == -signal.SIGTERM
