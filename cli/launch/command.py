"""`allsource launch`: connects the supervisor, the polling and the display, and handles signals."""

import asyncio
import contextlib
import logging
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import click

from allsource.cli.config_file import optional_config_argument
from allsource.cli.control.processes import NodeProcess, node_command
from allsource.cli.init.files import found_or_created_config
from allsource.cli.launch.lines import JsonDisplay, PlainDisplay, all_exited_message
from allsource.cli.launch.supervisor import FAILURES_MAX, Child, Display, Supervisor
from allsource.cli.launch.watch import watch
from allsource.cli.options import (
    json_option,
)
from allsource.cli.output import note, to_type
from allsource.cli.preflight import (
    reject_misplaced_data,
    reject_missing_store,
    reject_pipes,
    require_driver,
)
from allsource.cli.targets import connect
from allsource.cli.web import web_of
from allsource.config.durability import guarantee_of
from allsource.config.file_permissions import exposures
from allsource.config.listening import (
    http_listen_address,
    listen_address,
    local_address,
    local_http_address,
)
from allsource.config.load import load_settings
from allsource.config.machines import nodes_to_run, with_nodes
from allsource.config.schema import Settings
from allsource.config.values import written_address
from allsource.node.bootstrap.store_record import StoreRecord
from allsource.storage.concurrency.event_loop import keep_running

RESTART_HELP = (
    "Restart a node that exits, with a backoff of 0.5 to 10 s. Gives up on a node that exits with an"
    f" error {FAILURES_MAX} times in a row."
)
DEMO_HELP = (
    "Add light sample traffic and a consumer group, all named demo-*. Writes nothing to a cluster that has"
    " other data and no earlier demo."
)


@click.command()
@optional_config_argument
@click.option("--restart", is_flag=True, help=RESTART_HELP)
@json_option("Print one JSON object per line for each occurrence.")
@click.option("--demo", is_flag=True, help=DEMO_HELP)
def launch(file: Path | None, restart: bool, as_json: bool, demo: bool = False) -> int:
    """Run every node of FILE on this machine until Ctrl-C.

    If there is no config file, creates ./allsource.yaml for three nodes on free ports, as `allsource init`
    does. Later commands in this directory use that cluster, and the next launch finds its events.
    """
    file = file or found_or_created_config()
    listed = load_settings(file)
    settings = with_nodes(
        listed, [node for entry in listed.machines for node in nodes_to_run(listed, entry.id)]
    )
    if restart and not settings.storage.traits.survives_restart:
        raise click.UsageError(
            f"storage is in memory: {guarantee_of(settings).meaning}; leave out --restart"
        )
    _require_one_machine(settings, file)
    require_driver(settings)
    reject_pipes(settings, file, settings.nodes)
    reject_misplaced_data(settings, file, [node.id for node in settings.nodes])
    reject_missing_store(StoreRecord.of(settings, file, runs_all=True), settings.nodes)
    for sentence in exposures(file):
        note(f"allsource: warning: {sentence}")
    return asyncio.run(_launch(settings, file, restart=restart, as_json=as_json, demo=demo))


def _require_one_machine(settings: Settings, file: Path) -> None:
    """Raise `UsageError` if two nodes listen on the same address, so that each needs its own machine."""
    first: dict[tuple[str, int], str] = {}
    for node in settings.nodes:
        for address in (listen_address(settings, node), http_listen_address(settings, node)):
            if (other := first.setdefault(address, node.id)) != node.id:
                raise click.UsageError(
                    f"{other} and {node.id} both listen on {written_address(*address)}, so they cannot run"
                    " on one machine. Start each node on its own machine:"
                    f" {to_type('node', file, '--id', other)}"
                )


async def _launch(settings: Settings, config: Path, *, restart: bool, as_json: bool, demo: bool) -> int:
    children = _children(settings, config)
    with contextlib.ExitStack() as stack:
        display = _display(settings, config, children, stack, as_json=as_json)
        supervisor = Supervisor(children, display, restart=restart)
        demos = [asyncio.create_task(_demo(settings, children, display))] if demo else []

        def stop() -> None:
            for task in demos:
                task.cancel()
            supervisor.stop()

        loop = asyncio.get_running_loop()
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            loop.add_signal_handler(number, stop)
        web = web_of(settings)
        watching = asyncio.create_task(
            keep_running(lambda: watch(children, display, web, config), "watching the nodes")
        )
        recording = asyncio.create_task(_record_store(settings, config, children))
        try:
            status = await supervisor.run()
        finally:
            for task in (watching, recording, *demos):
                task.cancel()
            await asyncio.gather(watching, recording, *demos, return_exceptions=True)
    if status:
        note(f"allsource: {all_exited_message(children)}")
    return status


async def _record_store(settings: Settings, config: Path, children: Sequence[Child]) -> None:
    """Record a store that a missing volume would take from all nodes at once. Without a volume, removing
    the data is how a user starts again."""
    if record := StoreRecord.of(settings, config, runs_all=True):
        while not any(child.serves for child in children):  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        if record.is_on_own_volume():
            record.keep()


async def _demo(settings: Settings, children: Sequence[Child], display: Display) -> None:
    """Run the demo once our own nodes serve. Until then, another cluster may hold their ports."""
    from allsource.cli.launch.demo import run_demo

    logging.getLogger("allsource.consumer").disabled = True  # the failures are intended
    while {child.serves for child in children if child.is_up} != {True}:  # noqa: ASYNC110
        await asyncio.sleep(0.2)
    await keep_running(lambda: run_demo(connect(settings), display.advise), "the demo")


def _children(settings: Settings, config: Path) -> list[Child]:
    return [
        Child(
            NodeProcess(node.id, node_command(config, node.id), output=subprocess.PIPE),
            written_address(*local_address(settings, node)),
            f"{settings.http_scheme}://{written_address(*local_http_address(settings, node))}",
            node.data_dir if settings.storage.traits.in_data_dir else None,
        )
        for node in settings.nodes
    ]


def _display(
    settings: Settings,
    config: Path,
    children: Sequence[Child],
    stack: contextlib.ExitStack,
    *,
    as_json: bool,
) -> Display:
    if as_json:
        return JsonDisplay(settings)
    if not sys.stdout.isatty():
        return PlainDisplay(settings, config)
    from allsource.cli.launch.table import TableDisplay  # imports rich, which pipes do not need

    return stack.enter_context(TableDisplay(settings, config, children))
