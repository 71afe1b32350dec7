"""`allsource cluster found`: founds a cluster although some of its nodes are missing.

The nodes enforce what keeps this safe (`node.bootstrap.partial_founding`). A node's agreement is permanent,
so the command first asks all founders whether they could agree, and asks for no agreement unless all can.
"""

import asyncio
import time
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

import click

from allsource.cli.admin import AdminError
from allsource.cli.config_file import config_option
from allsource.cli.loop import run_loop
from allsource.cli.members.api import ClusterApi
from allsource.cli.options import confirm, dry_run_option, yes_option
from allsource.cli.output import say
from allsource.cli.targets import name_store
from allsource.cluster.membership.changes import founding_map
from allsource.cluster.membership.founding import FounderState, FounderStatus, awaited_in, founded_without
from allsource.config.load import load_settings
from allsource.config.schema import Settings

TIMEOUT_S = 30.0
"""How long the founders may take to respond and to meet, before and after they agree."""
POLL_INTERVAL_S = 0.2

Founders = Mapping[str, FounderStatus]


@click.command()
@config_option
@click.option(
    "--without",
    "names",
    metavar="NAME",
    multiple=True,
    required=True,
    help="A machine or node that has never been started. Repeat the option for each.",
)
@yes_option
@dry_run_option("who would found the cluster")
def found(config: Path, names: Sequence[str], yes: bool, dry_run: bool) -> int:
    """Found a new cluster with a machine missing.

    A new cluster waits until all its nodes have met. Start all that you have, then run this command once.
    They must hold a majority of every partition. The missing nodes join when they are started.

    Never use this command after a loss of data: if the missing nodes hold the only remains of a cluster
    and are down, no node can know that. Repeating the command on a founded cluster changes nothing.
    """
    settings = load_settings(config, as_client=True)
    name_store(settings)
    missing = awaited_in(founded_without(founding_map(settings), _nodes_named(settings, names)))
    cluster, absent = f"cluster {settings.cluster_name!r}", ", ".join(missing)
    founders = run_loop(_check(settings, missing))
    if not founders:
        say(f"{cluster} has already been founded; nothing was changed")
        return 0
    say(f"{', '.join(founders)} will found {cluster} without {absent}")
    say(f"warning: if the cluster has ever run with {absent}, this creates a second, empty cluster")
    if dry_run:
        return 0
    if not yes:
        confirm("Is this the first start of the cluster?")
    run_loop(_found(settings, missing, founders))
    say(f"founded {cluster}; start {absent} as usual to complete it")
    return 0


def _nodes_named(settings: Settings, names: Sequence[str]) -> list[str]:
    """The ids of the founders that these names of machines and nodes stand for."""
    of_machines = [node.id for node in settings.nodes if node.machine_id in names]
    return [*names, *of_machines]


async def _check(settings: Settings, missing: Sequence[str]) -> Founders:
    """The founders, once all of them can agree; none if the cluster has been founded."""
    present = [node.id for node in settings.nodes if node.id not in missing]
    async with ClusterApi(settings) as api:
        try:
            return await _check_founders(api, settings, present, missing)
        except click.ClickException as refusal:
            raise click.ClickException(f"nothing was changed: {refusal.message}") from None


async def _check_founders(
    api: ClusterApi, settings: Settings, present: Sequence[str], missing: Sequence[str]
) -> Founders:
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        founders, obstacles = await _ask_all(api, present, missing)
        views = await api.statuses()
        if other := [view.node for view in views if view.cluster_id != settings.cluster_id]:
            raise click.ClickException(f"{other[0]} belongs to another cluster than the config file")
        states = {status.state for status in founders.values()}
        has_begun = FounderState.AGREED in states
        if not has_begun and (members := [view.node for view in views if view.founding_id]):
            if states <= {FounderState.MEMBER}:
                return {}
            raise click.ClickException(
                f"the cluster already exists, with the members {', '.join(members)}. A node that has lost "
                "its data returns after `allsource cluster replace`"
            )
        if not has_begun and (running := [view.node for view in views if view.node in missing]):
            raise click.ClickException(
                f"{running[0]} is running, so it is not missing. Its log says what it waits for"
            )
        obstacles += _unmet(founders, {FounderState.WAITING})
        if not obstacles:
            return founders
        if time.monotonic() > deadline:
            raise click.ClickException("; ".join(obstacles))
        await asyncio.sleep(POLL_INTERVAL_S)


async def _found(settings: Settings, missing: Sequence[str], founders: Founders) -> None:
    """Have the founders agree, and wait until all are members."""
    unfinished = "the founding is not complete, and it is safe to repeat the command"
    async with ClusterApi(settings) as api:
        for node, status in founders.items():
            try:
                await api.found(node, missing, status.replica_id)
            except AdminError as error:
                raise click.ClickException(f"{unfinished}. {node}: {error.message}") from None
        deadline = time.monotonic() + TIMEOUT_S
        while True:
            now, obstacles = await _ask_all(api, list(founders), missing)
            obstacles += _unmet(now, set(FounderState) - {FounderState.MEMBER})
            if not obstacles:
                return
            if time.monotonic() > deadline:
                raise click.ClickException(f"{unfinished}: {'; '.join(obstacles)}")
            await asyncio.sleep(POLL_INTERVAL_S)


async def _ask_all(
    api: ClusterApi, nodes: Sequence[str], missing: Sequence[str]
) -> tuple[Founders, list[str]]:
    """The status of each node that responds, and a sentence for each other one. Raises `ClickException` if
    a node refuses."""

    async def ask(node: str) -> FounderStatus | AdminError:
        try:
            return await api.found(node, missing)
        except AdminError as error:
            return error

    founders, silent = {}, []
    for node, result in zip(nodes, await asyncio.gather(*map(ask, nodes)), strict=True):
        if isinstance(result, FounderStatus):
            founders[node] = result
        elif result.status:
            raise click.ClickException(f"{node} refuses: {result.message}")
        else:
            silent.append(f"{node} does not respond ({result.reason})")
    return founders, silent


def _unmet(founders: Founders, states: Collection[FounderState]) -> list[str]:
    """What the founders in these states wait for."""
    return [
        f"{node} has not met {', '.join(status.unmet) or 'the others'}"
        for node, status in founders.items()
        if status.state in states
    ]
