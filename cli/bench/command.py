"""`allsource bench`: starts a cluster or uses a running one, runs the workloads, and prints the results."""

import contextlib
import json
import tempfile
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO

import click

from allsource.cli.bench.clients import Coordinator, worker_processes
from allsource.cli.bench.growth import COLUMNS as GROWTH
from allsource.cli.bench.growth import GrowthResult, grow, sizes
from allsource.cli.bench.measure import WorkloadResult, machine_facts, median_round
from allsource.cli.bench.workloads import WORKLOADS, Bench
from allsource.cli.config_file import CONFIG_HELP, EXISTING_FILE
from allsource.cli.control.adopted import AdoptedNode
from allsource.cli.control.cluster import ClusterProcess, ControlledNode
from allsource.cli.control.scratch import Scratch
from allsource.cli.init.files import found_or_temporary_config
from allsource.cli.loop import run_loop
from allsource.cli.numbers import show_ms, show_rate
from allsource.cli.output import echo, echo_json, echo_table, markdown_table, note, say
from allsource.cli.targets import DurationOption, connect, name_store
from allsource.config.backends import BACKENDS
from allsource.config.load import load_settings
from allsource.config.resources import usable_cores
from allsource.config.text_file import BYTES_MAX, NotText, decoded
from allsource.storage.model.printable import printable_lines

COLUMNS = (
    "workload",
    "throughput",
    "p50 ms",
    "p99 ms",
    "max ms",
    "server CPU s per 1000",
    "client CPU s per 1000",
)
CORES_TITLE = "events per second per core"
CORES = (
    "workload",
    "clients",
    "events/s",
    "server cores",
    "client cores",
    "events/s per server core",
    "events/s per client core",
)
_CORE = (
    "a second of user and system CPU time per second, summed over all threads of the nodes (all replicas,"
    " but no database server) or of the clients; an event counts once, however many replicas store it"
)
CLIENTS_MAX = 256


def _client_count(context: click.Context, option: click.Parameter, value: str) -> int:
    """Parse `--clients`. `auto` leaves half of the cores to the nodes."""
    if value == "auto":
        return min(max(1, usable_cores() // 2), CLIENTS_MAX)
    with contextlib.suppress(ValueError):
        if 1 <= int(value) <= CLIENTS_MAX:
            return int(value)
    raise click.BadParameter(f"{value!r} is neither `auto` nor a number from 1 to {CLIENTS_MAX}")


@click.command()
@click.option("--config", type=EXISTING_FILE, help=f"{CONFIG_HELP} Without one, three local nodes.")
@click.option(
    "--workload",
    "names",
    type=click.Choice(list(WORKLOADS)),
    multiple=True,
    help="A workload to run; repeatable. All by default.",
)
@click.option(
    "--seconds",
    type=DurationOption(0.1, 600, needs_unit=False),
    default=5.0,
    show_default=True,
    help="Duration of each workload.",
)
@click.option(
    "--rounds",
    type=click.IntRange(1, 99),
    default=1,
    show_default=True,
    help="Run all workloads this many times and show each one's median round by throughput.",
)
@click.option(
    "--clients",
    callback=_client_count,
    default="1",
    show_default=True,
    metavar="N|auto",
    help="Client processes; `auto` is one for every two cores. Each runs the whole workload, so the load"
    " grows with them. Workloads with one request in flight, scan and kill-owner use one process.",
)
@click.option(
    "--against",
    type=click.File("rb"),
    help="Compare with the `--json` output of an earlier run on this machine.",
)
@click.option(
    "--grow",
    "grow_to",
    callback=sizes,
    help="Instead of the workloads, fill the cluster to these event counts, such as 100k,1M,10M, and"
    " measure appends, reads, a failover and a restart at each size.",
)
@click.option(
    "--minutes",
    type=DurationOption(0.01, unit_s=60, needs_unit=False),
    default=30.0,
    show_default=True,
    help="Time limit for filling the cluster with --grow.",
)
@click.option(
    "--backend",
    type=click.Choice(sorted(BACKENDS)),
    help="Use this storage backend instead of the config file's.",
)
@click.option(
    "--running",
    is_flag=True,
    help="Use the cluster already running from this config file, instead of a temporary one on free ports.",
)
@click.option(
    "--directory",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    help="Where the temporary cluster stores its data; by default the system's temporary directory.",
)
@click.option("--json", "json_", is_flag=True, help="Print the setup and results as JSON.")
@click.option("--markdown", "markdown_", is_flag=True, help="Print the setup and results as Markdown.")
def bench(  # noqa: C901, PLR0913, PLR0917
    config: Path | None,
    names: tuple[str, ...],
    seconds: float,
    rounds: int,
    clients: int,
    against: BinaryIO | None,
    grow_to: list[int],
    minutes: float,
    backend: str | None,
    running: bool,
    directory: Path | None,
    json_: bool,
    markdown_: bool,
) -> int:
    """Measure a cluster's throughput, latency and CPU time."""
    if running and "kill-owner" in names:
        raise click.UsageError(
            "kill-owner kills only nodes that the benchmark started: leave out --running"
        )
    if running and (grow_to or backend):
        raise click.UsageError("--grow and --backend are for a cluster that the benchmark starts")
    if grow_to and (names or against):
        raise click.UsageError("--grow runs its own measurements: leave out --workload and --against")
    if grow_to and clients > 1:
        raise click.UsageError("--grow measures with one client process: leave out --clients")
    before = None if against is None else earlier_metrics(against.name, _text_of(against))
    chosen = [name for name in WORKLOADS if name in (names or WORKLOADS)]
    if running:
        chosen = [name for name in chosen if name != "kill-owner"]
    with contextlib.ExitStack() as stack:
        config = stack.enter_context(found_or_temporary_config(config, running=running))
        if running:
            name_store(load_settings(config))
            path, place = config, Path(stack.enter_context(tempfile.TemporaryDirectory(dir=directory)))
        else:
            scratch = stack.enter_context(Scratch(config, "bench", backend=backend, within=directory))
            path, place = scratch.config, scratch.directory
        setup = machine_facts(load_settings(path), place, seconds)
        if grow_to:
            grown = run_loop(_with_cluster(path, seconds, lambda work: grow(work, grow_to, minutes)))
            _print_growth(setup, grown, json_=json_, markdown_=markdown_)
            return 0
        work = partial(_run, names=chosen, rounds=rounds)
        results = run_loop(_with_cluster(path, seconds, work, running=running, clients=clients))
    setup["core"] = _CORE
    per_core = [cores_row(measured) for measured in results if measured.events_per_unit]
    if json_:
        echo_json({"facts": setup, "results": [as_json(measured) for measured in results]})
    elif markdown_:
        echo(printable_lines(markdown(setup, COLUMNS, [row(measured) for measured in results])))
        if per_core:
            echo(f"\n{markdown_table(CORES, per_core)}")
    else:
        for name, value in setup.items():
            say(f"{name}: {value}")
        echo_table("", COLUMNS, [row(measured) for measured in results])
        if per_core:
            echo_table(CORES_TITLE, CORES, per_core)
    if before is not None and not json_:
        echo_table(RATIOS_TITLE, RATIOS, [ratios(measured, before) for measured in results])
    return 0


def _print_growth(
    setup: dict[str, str], grown: list[GrowthResult], *, json_: bool, markdown_: bool
) -> None:
    rows = [result.row() for result in grown]
    if json_:
        echo_json({"facts": setup, "growth": [result.as_json() for result in grown]})
    elif markdown_:
        echo(printable_lines(markdown(setup, GROWTH, rows)))
    else:
        for name, value in setup.items():
            say(f"{name}: {value}")
        echo_table("", GROWTH, rows)


async def _with_cluster[T](
    config: Path,
    seconds: float,
    work: Callable[[Bench], Awaitable[T]],
    *,
    running: bool = False,
    clients: int = 1,
) -> T:
    """Run `work` on a new cluster from this config file, or on the running one."""
    adopted = _adopted(config) if running else None
    async with ClusterProcess(config, nodes=adopted) as cluster:
        if adopted is None:
            await cluster.start_all()
        async with connect(cluster.settings) as client, worker_processes(config, clients) as others:
            nodes = list(cluster.nodes.values())
            result = await work(Coordinator(client, cluster, nodes, seconds, others=others))
        if adopted is None:
            await cluster.stop()
        return result


async def _run(bench: Bench, *, names: list[str], rounds: int) -> list[WorkloadResult]:
    results: dict[str, list[WorkloadResult]] = {name: [] for name in names}
    for _ in range(rounds):
        for name in names:
            note(f"{name}: {(WORKLOADS[name].__doc__ or '').splitlines()[0]}")
            results[name].append(await WORKLOADS[name](bench))
    return [median_round(measured) for measured in results.values()]


def _adopted(config: Path) -> dict[str, ControlledNode]:
    """The running nodes if all are on this machine, otherwise none, because their CPU times are summed."""
    nodes: dict[str, ControlledNode] = {}
    with contextlib.suppress(LookupError):
        for node in load_settings(config).nodes:
            nodes[node.id] = AdoptedNode(node, config)
        return nodes
    return {}


def _text_of(file: BinaryIO) -> str:
    """The text of `--against`; empty if it cannot be a result."""
    content = file.read(BYTES_MAX + 1)
    if len(content) > BYTES_MAX:
        raise click.BadParameter(
            f"{file.name} is too large to be what `allsource bench --json` prints", param_hint="--against"
        )
    try:
        return decoded(content)
    except NotText:
        return ""


def row(measured: WorkloadResult) -> list[str]:
    """A workload's line. CPU time is per 1000 of the unit that the throughput counts."""
    return [
        measured.workload,
        f"{show_rate(measured.per_second)} {measured.unit}s/s" if measured.unit != "kill" else "-",
        show_ms(measured.latency(50)),
        show_ms(measured.latency(99)),
        show_ms(max(measured.latencies, default=0.0)),
        _cpu(measured.cpu_per_1000(measured.server_cpu)),
        _cpu(measured.cpu_per_1000(measured.client_cpu) if measured.unit != "kill" else None),
    ]


def cores_row(measured: WorkloadResult) -> list[str]:
    """A workload's row of `CORES`."""
    cpu = (measured.server_cpu, measured.client_cpu)
    return [
        measured.workload,
        str(measured.clients),
        show_rate(measured.events_per_second or 0),
        *("-" if cores is None else f"{cores:.2f}" for cores in map(measured.cores, cpu)),
        *("-" if rate is None else show_rate(rate) for rate in map(measured.events_per_core, cpu)),
    ]


def as_json(measured: WorkloadResult) -> dict[str, Any]:
    """A workload's results as JSON."""
    servers, client = measured.server_cpu, measured.client_cpu
    return {
        "workload": measured.workload,
        "unit": measured.unit,
        "units": measured.units,
        "seconds": round(measured.seconds, 3),
        "per_second": round(measured.per_second, 1),
        "p50_ms": round(measured.latency(50) * 1000, 4),
        "p99_ms": round(measured.latency(99) * 1000, 4),
        "max_ms": round(max(measured.latencies, default=0.0) * 1000, 4),
        "server_cpu_s_per_1000": _rounded(measured.cpu_per_1000(servers), 5),
        "client_cpu_s_per_1000": _rounded(measured.cpu_per_1000(client), 5),
        "clients": measured.clients,
        "events_per_second": _rounded(measured.events_per_second, 1),
        "server_cores": _rounded(measured.cores(servers), 3),
        "client_cores": _rounded(measured.cores(client), 3),
        "events_per_second_per_server_core": _rounded(measured.events_per_core(servers), 1),
        "events_per_second_per_client_core": _rounded(measured.events_per_core(client), 1),
    }


def _rounded(value: float | None, digits: int) -> float | None:
    return None if value is None else round(value, digits)


RATIOS_TITLE = "ratio to the earlier run (this run / earlier run)"
RATIOS = ("workload", "throughput", "p50", "p99", "server CPU", "client CPU")
_COMPARED = ("per_second", "p50_ms", "p99_ms", "server_cpu_s_per_1000", "client_cpu_s_per_1000")


def earlier_metrics(name: str, text: str) -> dict[str, dict[str, Any]]:
    """The results in what `--json` printed, by workload; `name` is the file's."""
    try:
        return {result["workload"]: result for result in json.loads(text)["results"]}
    except (ValueError, TypeError, KeyError) as error:
        raise click.BadParameter(
            f"{name} is not what `allsource bench --json` prints ({error!r})", param_hint="--against"
        ) from error


def ratios(measured: WorkloadResult, before: Mapping[str, Mapping[str, Any]]) -> list[str]:
    """A workload's row of `RATIOS`: each result divided by the earlier one."""
    earlier, today = before.get(measured.workload, {}), as_json(measured)
    return [measured.workload, *(_ratio(today[figure], earlier.get(figure)) for figure in _COMPARED)]


def _ratio(today: float | None, earlier: object) -> str:
    if today is None or not isinstance(earlier, int | float) or not earlier:
        return "-"
    return f"{today / earlier:.2f}"


def markdown(setup: Mapping[str, str], columns: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """The setup and results as Markdown."""
    lines = [f"- {name}: {value}" for name, value in setup.items()]
    return "\n".join([*lines, "", markdown_table(columns, rows)])


def _cpu(seconds: float | None) -> str:
    return "-" if seconds is None else f"{seconds:.4f}" if seconds < 0.1 else f"{seconds:.2f}"
