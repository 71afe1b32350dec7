"""The subcommands of `allsource drill`, and the steps of a drill."""

import asyncio
import os
import secrets
import shutil
import tempfile
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from random import Random
from typing import Any

import click

from allsource import __version__
from allsource.cli.config_file import CONFIG_HELP, EXISTING_FILE
from allsource.cli.control.adopted import AdoptedNode
from allsource.cli.control.cluster import ClusterFault, ClusterProcess, local_settings
from allsource.cli.control.scratch import Scratch, copy_config
from allsource.cli.drill.checks import judge
from allsource.cli.drill.filling import (
    FOUNDERS,
    FillDrill,
    Filling,
    FillOptions,
    write_founders,
)
from allsource.cli.drill.page.document import render
from allsource.cli.drill.readback import read_back
from allsource.cli.drill.repairs import EMPTY, LOSE, bring_back, empty_disk, lose_machine
from allsource.cli.drill.report import INTERRUPTED, Report, report_json, round_line, verdict_lines
from allsource.cli.drill.rounds import KILL, KILL_MACHINE, PAUSE, STOP, InjectedFault, run_round
from allsource.cli.drill.small_disks import enter_namespace, mounted
from allsource.cli.drill.timeline import DrillTimeline, watch_leaders
from allsource.cli.drill.writers import Appender, Clock, Writers
from allsource.cli.init.files import found_or_temporary_config
from allsource.cli.loop import run_loop
from allsource.cli.options import (
    json_option,
)
from allsource.cli.output import echo_json, note, say
from allsource.cli.targets import DurationOption, connect, name_store
from allsource.config.backends import BACKENDS
from allsource.config.durability import losses_survived
from allsource.config.load import load_settings
from allsource.config.machines import process_count, reserved_nodes, with_nodes
from allsource.config.schema import NODES_MAX, Settings
from allsource.storage.files.atomic import NewFile, put
from allsource.storage.files.durable import FILE_MODE
from allsource.storage.model.errors import AllsourceError
from allsource.storage.model.printable import pluralize

_WRITE_PAUSE_S = 0.04
"""The pause between one writer's appends, which gives about 90 writes per second per partition."""
_REPAIR_WRITE_PAUSE_S = 0.2
"""The same for `lose-nodes`, which runs for longer, and with more nodes on one machine."""
_NODES_TO_LOSE_FROM = 8
_NODES_WITHOUT_SPARE = 3
_REASSIGN_AFTER_S = 5
_REASSIGN_VARIABLE = "ALLSOURCE__REASSIGN_AFTER"
_STEADY_S = 0.5
"""With --report, the time around each round in which the charts show the normal latency and leaders."""


@dataclass(frozen=True, slots=True)
class _DrillOptions:
    """The drill's options."""

    fault: InjectedFault
    config: Path
    backend: str | None
    """None: the one in the file."""
    rounds: int
    victims: int
    running: bool
    seed: int
    within_ms: float | None
    page: Path | None = None
    """Where to write the HTML report."""
    remark: str = ""


@click.group()
def drill() -> None:
    """Inject faults under load and check for lost writes."""


_ROUND_OPTIONS = (
    click.option("--config", type=EXISTING_FILE, help=f"{CONFIG_HELP} Without one, three local nodes."),
    click.option(
        "--backend",
        type=click.Choice([name for name, traits in BACKENDS.items() if not traits.in_server]),
        help="Use this storage backend instead of the config file's. For postgres, configure it in"
        " the file.",
    ),
    click.option(
        "--rounds", type=click.IntRange(1, 10_000), default=5, show_default=True, help="Number of rounds."
    ),
    click.option(
        "--kill",
        "victims",
        type=click.IntRange(1),
        default=1,
        show_default=True,
        help="How many nodes fail at once.",
    ),
    click.option(
        "--running",
        is_flag=True,
        help="Use the cluster already running from this config file on this machine, instead of a"
        " temporary one on free ports.",
    ),
)
_COMMON_OPTIONS = (
    click.option("--seed", type=int, help="Seed for choosing the nodes; every drill prints its seed."),
    click.option(
        "--within",
        "within_ms",
        type=DurationOption(0, unit_s=0.001),
        metavar="TIME",
        help="Fail if a partition accepts no writes for longer than this.",
    ),
    click.option(
        "--report",
        "page",
        type=click.Path(dir_okay=False, readable=False, writable=True, path_type=Path),
        metavar="FILE.html",
        help="Also write the report as one self-contained HTML page, with a timeline and latency charts.",
    ),
    json_option(),
)


def _options(command: Callable[..., int]) -> Callable[..., int]:
    command = _common_options(command)
    for option in reversed(_ROUND_OPTIONS):
        command = option(command)
    return command


def _common_options(command: Callable[..., int]) -> Callable[..., int]:
    for option in reversed(_COMMON_OPTIONS):
        command = option(command)
    return command


@drill.command("kill-node")
@_options
def kill_node(**options: Any) -> int:
    """Kill leaders with SIGKILL and restart them.

    At the end, the drill compares all replicas with the acknowledged writes. With in-memory storage, a
    killed node loses its Raft votes and is not restarted; the drill ends before it would lose the quorum.
    """
    return _drill(KILL, **options)


@drill.command("kill-machine")
@_options
def kill_machine(**options: Any) -> int:
    """Kill all nodes of a machine at once and restart them.

    A machine is an entry of the config file with its `processes`, and --kill counts machines. Otherwise
    this is the same as kill-node.
    """
    return _drill(KILL_MACHINE, **options)


@drill.command("stop-node")
@_options
def stop_node(**options: Any) -> int:
    """Restart leaders gracefully with SIGTERM.

    This is what a rolling upgrade does. At the end, the drill compares all replicas with the acknowledged
    writes. With in-memory storage, a stopped node is not restarted; see kill-node.
    """
    return _drill(STOP, **options)


@drill.command("pause-node")
@_options
def pause_node(**options: Any) -> int:
    """Pause leaders with SIGSTOP, then resume them.

    Each node stays paused until its partitions have failed over. At the end, the drill compares all
    replicas with the acknowledged writes.
    """
    return _drill(PAUSE, **options)


@drill.command("lose-nodes")
@click.option("--config", type=EXISTING_FILE, help=f"{CONFIG_HELP} Without one, the default settings.")
@click.option(
    "--nodes",
    type=click.IntRange(_NODES_WITHOUT_SPARE, NODES_MAX),
    help="How many nodes to begin with. Default: the config file's machines if it has more of them than"
    f" replicas, otherwise {_NODES_TO_LOSE_FROM}.",
)
@_common_options
def lose_nodes(config: Path | None, nodes: int | None, **options: Any) -> int:
    """Kill nodes for good, and time each repair.

    A temporary cluster with a short `reassign_after` loses one machine after the other, until it has as
    many machines as replicas. Then they all return, and must get their share again. At the end, the drill
    compares all replicas with the acknowledged writes.

    With --nodes 3 there is no spare. One node restarts with an empty disk instead, and the cluster must
    replace it without a command. That needs the rocksdb backend.

    It fails if a repair takes ten minutes, or a partition accepts no writes for 30 seconds. The times
    without writes include the writers' pauses of about 0.2 s. The cluster has no zones. On a busy machine,
    use a config file with a longer `heartbeat_interval` and `suspicion_timeout`.
    """
    if _REASSIGN_VARIABLE in os.environ:
        raise click.UsageError(f"unset {_REASSIGN_VARIABLE}: the drill needs its own value")
    with (
        found_or_temporary_config(config, running=False) as source,
        tempfile.TemporaryDirectory(prefix="allsource-config-") as directory,
    ):
        if options["page"] is not None:
            require_writable(options["page"], source)
        settings = load_settings(source)
        factor, machines = settings.replication_factor, len(settings.machines)
        nodes = nodes or (0 if machines > factor else _NODES_TO_LOSE_FROM)
        empties = nodes == factor == _NODES_WITHOUT_SPARE
        if empties and not settings.storage.traits.in_data_dir:
            raise click.UsageError("only rocksdb has a disk to empty: use it, or set --nodes above 3")
        if (rounds := 1 if empties else (nodes or machines) - factor) < 1:
            raise click.UsageError(f"{factor} replicas leave no node to lose: set --nodes above {factor}")
        delay = f"{_REASSIGN_AFTER_S}s"
        file = copy_config(
            source, Path(directory), nodes=nodes, reassign_after=delay, replication_factor=str(factor)
        )
        remark = f"each repair and the return include a `reassign_after` of {delay}"
        if not settings.storage.traits.survives_restart:
            remark = f"each repair includes a `reassign_after` of {delay}; nodes in memory cannot return"
        if empties:
            remark = f"the repair includes a `reassign_after` of {delay}; the drill gave no command"
        return _drill(
            EMPTY if empties else LOSE,
            config=file,
            backend=None,
            rounds=rounds,
            victims=1,
            running=False,
            remark=remark,
            **options,
        )


@drill.command("fill-disks")
@click.option(
    "--disk-mib",
    type=click.IntRange(192, 4096),
    default=288,
    show_default=True,
    help="The size of each large disk.",
)
@click.option(
    "--event-bytes",
    type=click.IntRange(1024, 65_536),
    default=2000,
    show_default=True,
    help="The largest event. The smallest has a tenth of it.",
)
@click.option(
    "--mib-per-s",
    type=click.IntRange(1, 100),
    default=2,
    show_default=True,
    help="How fast the writers append. They use a tenth of it during a relief.",
)
@click.option("--seed", type=int, help="Seed for the writers; every drill prints its seed.")
@json_option()
def fill_disks(disk_mib: int, event_bytes: int, mib_per_s: int, seed: int | None, as_json: bool) -> int:
    """Fill unequal disks, and then add a node.

    Five temporary nodes, one with a third of the others' disk, take single appends until 80 % of their
    space is used and a machine is tight. Then a sixth node joins. At the end, the drill compares all
    replicas with the acknowledged writes.

    It fails if a disk becomes full, an append is rejected for lack of space, or a machine stays tight for
    ten minutes. The disks are in memory, and need Linux with user namespaces, but not root. The drill uses
    no config file.
    """
    seed = secrets.randbits(32) if seed is None else seed
    sizes = f"--disk-mib={disk_mib}", f"--event-bytes={event_bytes}", f"--mib-per-s={mib_per_s}"
    enter_namespace("drill", "fill-disks", *sizes, f"--seed={seed}", *(["--json"] if as_json else []))
    options = FillOptions(disk_mib << 20, event_bytes, mib_per_s << 20)
    report = Report("fill-disks", len(FOUNDERS), seed, filling=Filling())
    directory = Path(tempfile.mkdtemp(prefix="allsource-drill-"))
    try:
        with ExitStack() as disks:
            for node, size in options.disks().items():
                disks.enter_context(mounted(directory / node, size))
            run_loop(_fill(write_founders(directory), options, report))
    except (ClusterFault, AllsourceError) as error:
        report.stopped = str(error)
    finally:
        if report.ok:
            shutil.rmtree(directory)
        else:
            note(f"the logs of the cluster are kept in {directory}")
    return _print_report(report, as_json=as_json)


async def _fill(config: Path, options: FillOptions, report: Report) -> None:
    assert report.filling is not None
    async with ClusterProcess(config) as cluster:
        note(
            f"{report.name}: {pluralize(report.nodes, 'node')} with {report.storage}, --seed {report.seed}"
        )
        await cluster.start_all()
        async with connect(cluster.settings) as client:
            writers = _writers(client, cluster, report.seed, options.pause_s)
            writers.start()
            try:
                await FillDrill(cluster, writers, options, report.filling).run()
            finally:
                await writers.stop()
                report.count(writers.history)
        await _judge(cluster, writers, report)


def _writers(client: Appender, cluster: ClusterProcess, seed: int, pause_s: float) -> Writers:
    partitions, run = cluster.settings.partitions, secrets.token_hex(4)
    return Writers(client, partitions=partitions, run=run, seed=seed, clock=Clock(), pause_s=pause_s)


def _drill(
    fault: InjectedFault, *, config: Path | None, as_json: bool, seed: int | None, **options: Any
) -> int:
    with found_or_temporary_config(config, running=options["running"]) as file:
        if options["running"]:
            name_store(load_settings(file))
        plan = _DrillOptions(fault, file, seed=secrets.randbits(32) if seed is None else seed, **options)
        return _run(plan, as_json=as_json)


def _run(plan: _DrillOptions, *, as_json: bool) -> int:
    if plan.running and plan.backend:
        raise click.UsageError("--running uses the cluster's own backend: leave out --backend")
    if plan.page is not None:
        require_writable(plan.page, plan.config)
    plan, settings, started = _feasible(plan), _settings_of(plan), datetime.now(UTC)
    storage = plan.backend or settings.storage.backend
    report = Report(
        plan.fault.name, len(settings.nodes), plan.seed, storage, plan.within_ms, remark=plan.remark
    )
    timeline = DrillTimeline([node.id for node in settings.nodes], settings.partitions)
    try:
        _run_on_cluster(plan, report, timeline)
    except BaseException as error:
        is_signal = isinstance(error, KeyboardInterrupt)
        report.stopped = report.stopped or (INTERRUPTED if is_signal else str(error) or repr(error))
        raise
    finally:
        is_saved = _save_page(plan, report, timeline, settings, started)
    return max(_print_report(report, as_json=as_json), 0 if is_saved else 1)


def _settings_of(plan: _DrillOptions) -> Settings:
    """The settings with the nodes that the drill will find or start for `processes: auto`."""
    if plan.running:
        return local_settings(plan.config)
    settings = load_settings(plan.config)
    counts = {entry: process_count(settings, entry) for entry in settings.machines}
    return with_nodes(
        settings, [node for entry, count in counts.items() for node in reserved_nodes(entry)[:count]]
    )


def _run_on_cluster(plan: _DrillOptions, report: Report, timeline: DrillTimeline) -> None:
    """Run the drill on the running cluster, or on a temporary one that is kept after a failure."""
    if plan.running:
        run_loop(_perform(plan, plan.config, report, timeline))
        return
    with Scratch(plan.config, "drill", backend=plan.backend) as scratch:
        try:
            run_loop(_perform(plan, scratch.config, report, timeline))
        except Exception:
            scratch.keep()
            raise
        if not report.ok:
            scratch.keep()


def _save_page(
    plan: _DrillOptions, report: Report, timeline: DrillTimeline, settings: Settings, started: datetime
) -> bool:
    """Write the HTML report, if one is wanted. A failure returns False and does not hide the result."""
    if plan.page is None:
        return True
    parameters = {
        "Drill": report.name,
        "Seed": str(plan.seed),
        "Rounds": f"{len(report.rounds):,} of {plan.rounds:,}",
        f"{'Machines' if plan.fault.hits_machines else 'Nodes'} failed at once": str(plan.victims),
        "Failover limit": "none" if plan.within_ms is None else f"{plan.within_ms:g} ms",
        "Cluster": f"{settings.cluster_name} ({'running' if plan.running else 'temporary'})",
        "Nodes": ", ".join(timeline.nodes),
        "Partitions": str(settings.partitions),
        "Replication factor": str(settings.replication_factor),
        "Storage": report.storage,
        "Started": f"{started:%Y-%m-%d %H:%M:%S} UTC",
        "Version": __version__,
    }
    redacted = replace(report, stopped=without_secrets(report.stopped, settings))
    try:
        write_page(plan.page, render(redacted, timeline, plan.fault, parameters))
    except OSError as error:
        note(f"allsource: could not write the report to {plan.page}: {error.strerror}")
        return False
    note(f"the report is in {plan.page}")
    return True


def _print_report(report: Report, *, as_json: bool) -> int:
    if as_json:
        echo_json(report_json(report))
    else:
        for line in verdict_lines(report):
            say(line)
    return 0 if report.ok else 1


def _feasible(plan: _DrillOptions) -> _DrillOptions:
    """Reduce the plan to what the cluster can survive. Raises `UsageError` if no round is possible."""
    settings = load_settings(plan.config)
    spared = losses_survived(settings)
    unit = "node" if settings.machines == settings.all_nodes else "machine"
    units = pluralize(len(settings.machines), unit)
    if plan.victims > spared:
        raise click.UsageError(
            f"cluster {settings.cluster_name!r} keeps each partition on {settings.replication_factor} of"
            f" {units}, which survives the loss of {spared},"
            f" not of {plan.victims}"
        )
    restarts = plan.fault.ends and plan.fault.heal is not None
    if not restarts or BACKENDS[plan.backend or settings.storage.backend].survives_restart:
        return plan
    if plan.running:
        raise click.UsageError(
            "the running cluster keeps its data in memory and would lose the stopped nodes permanently:"
            " leave out --running"
        )
    rounds = min(plan.rounds, spared // plan.victims)
    return replace(
        plan,
        fault=plan.fault.permanent(),
        rounds=rounds,
        remark=f"storage in memory: a {plan.fault.past} node loses its Raft votes and log, so it was"
        f" not restarted; ran {rounds} of {pluralize(plan.rounds, 'round')}, because the cluster"
        f" survives the loss of {spared} of {units}",
    )


async def _perform(plan: _DrillOptions, config: Path, report: Report, timeline: DrillTimeline) -> None:
    """Start the cluster and the writers, run the rounds, stop writing, then read back and check. `report`
    and `timeline` are filled on the way, so they keep their content after an error."""
    async with ClusterProcess(config, nodes=_adopted(config) if plan.running else None) as cluster:
        note(f"{report.name}: {pluralize(report.nodes, 'node')} with {report.storage}, --seed {plan.seed}")
        if not plan.running:
            cluster.start()
        await cluster.settled()
        async with connect(cluster.settings) as client:
            pause_s = _REPAIR_WRITE_PAUSE_S if plan.fault in (LOSE, EMPTY) else _WRITE_PAUSE_S
            writers = _writers(client, cluster, plan.seed, pause_s)
            await _rounds(plan, cluster, writers, report, timeline)
        if not report.stopped:
            await _judge(cluster, writers, report)
        if not plan.running:
            await cluster.stop()


def _adopted(config: Path) -> dict[str, Any]:
    try:
        return {node.id: AdoptedNode(node, config) for node in local_settings(config).nodes}
    except LookupError as error:
        raise ClusterFault(str(error)) from error


async def _rounds(
    plan: _DrillOptions, cluster: ClusterProcess, writers: Writers, report: Report, timeline: DrillTimeline
) -> None:
    random, fault = Random(plan.seed), timeline.recording(plan.fault, writers.now)
    timeline.history = writers.history
    watching = [asyncio.create_task(watch_leaders(cluster, timeline, writers.now))] if plan.page else []
    writers.start()
    try:
        await writers.all_accept(writers.now(), timeout_s=10.0)
        for number in range(1, plan.rounds + 1):
            await asyncio.sleep(_STEADY_S if plan.page else 0)
            if plan.fault is LOSE:
                round_ = await lose_machine(number, fault, cluster, writers, random)
            elif plan.fault is EMPTY:
                round_ = await empty_disk(number, fault, cluster, writers, random)
            else:
                round_ = await run_round(number, fault, cluster, writers, random, plan.victims)
            report.rounds.append(round_)
            note(round_line(round_, plan.rounds, fault.past))
        if plan.fault is LOSE and cluster.settings.storage.traits.survives_restart:
            note("starting the lost nodes again")
            for injection in timeline.injections:
                injection.healed = writers.now()
            report.returned = await bring_back(cluster, writers)
        await asyncio.sleep(_STEADY_S if plan.page else 0)
    except (ClusterFault, AllsourceError) as error:
        report.stopped = str(error)
    finally:
        timeline.end = writers.now()
        for task in watching:
            task.cancel()
        await asyncio.gather(*watching, return_exceptions=True)
        await writers.stop()
        report.count(writers.history)


async def _judge(cluster: ClusterProcess, writers: Writers, report: Report) -> None:
    for node_id in cluster.present:
        await cluster.caught_up(node_id)
    copies = await read_back(cluster, others_write=cluster.is_adopted)
    report.events = sum(len(log) for log in copies.logs.values())
    report.replicas = copies.compared
    report.faults = [*copies.faults, *judge(writers.history, copies.logs)]


def require_writable(path: Path, config: Path) -> None:
    """Raise `UsageError` unless `write_page` can create or replace this file."""
    try:
        if path.exists() and (not path.is_file() or path.samefile(config)):
            what = "the config file" if path.is_file() else "not a regular file"
            raise click.UsageError(f"--report {path} is {what}; name another file, such as drill.html")
        target = Path(os.path.realpath(path))
        with tempfile.NamedTemporaryFile(prefix=f".{target.name}.", dir=target.parent):
            pass
    except OSError as error:
        raise click.UsageError(
            f"--report {path} cannot be written ({error.strerror}); name a file in a writable directory"
        ) from None


def write_page(path: Path, page: str) -> None:
    """Create or replace the file, or the target of a link. Raises `OSError`."""
    put(NewFile(Path(os.path.realpath(path)), page.encode(), FILE_MODE))


def without_secrets(text: str, settings: Settings) -> str:
    """An error's text, which may quote the nodes' logs, without the secrets of the config file."""
    secrets = (
        settings.secret,
        settings.client_secret,
        settings.previous_secret,
        settings.previous_client_secret,
        settings.storage.dsn,
    )
    for secret in sorted(filter(None, secrets), key=len, reverse=True):
        text = text.replace(secret, "[secret]")
    return text
