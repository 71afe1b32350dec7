"""`allsource cluster apply`, `remove`, `replace` and `status`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import click

from allsource.cli.config_file import config_argument, config_option
from allsource.cli.control.status import ClusterStatus
from allsource.cli.loop import run_loop
from allsource.cli.members.api import ClusterApi
from allsource.cli.members.progress import listening, living, progress, voters
from allsource.cli.members.report import ADDRESS_COLUMNS, PLAN_COLUMNS, Planned, elsewhere, status_json
from allsource.cli.members.screen import show, watch
from allsource.cli.output import echo_json, echo_table, note, require_terminal, say, to_type
from allsource.cluster.membership import changes
from allsource.cluster.membership.addresses import check_reachable
from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.config.load import load_settings
from allsource.config.schema import Settings
from allsource.storage.model.errors import InvalidRequest

INTERRUPTED = 130


@click.group()
def cluster() -> None:
    """Add, remove and replace cluster members."""


def _change_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options that all membership changes share."""
    for option in (
        click.option(
            "--json", "as_json", is_flag=True, help="Print the plan as JSON. Changes nothing without --yes."
        ),
        click.option("--no-wait", is_flag=True, help="Exit as soon as the change is committed."),
        click.option("--yes", is_flag=True, help="Do not ask for confirmation."),
        click.option("--plan", "only_plan", is_flag=True, help="Show the plan and change nothing."),
    ):
        command = option(command)
    return command


@cluster.command()
@config_argument
@_change_options
def apply(file: Path, **how: bool) -> int:
    """Change the membership to match FILE.

    Shows which nodes join or leave, which addresses change and how much data moves, then asks for
    confirmation. Exits with status 0 when all replicas have caught up and all partitions have their
    preferred leaders. Ctrl-C stops the display; the change continues.

    Start new nodes before or after this command: `allsource node FILE --id n4`. Address changes that would
    cut off a majority are rejected.
    """
    settings = load_settings(file, as_client=True)

    def make(now: ClusterMap, statuses: Sequence[ClusterStatus]) -> ClusterMap:
        return changes.apply(now, changes.members_of(settings), settings.replication_factor)

    nodes = [
        {
            "id": node.id,
            "host": node.host,
            "port": node.port,
            "http_port": node.http_port,
            "zone": node.zone,
        }
        for node in settings.nodes
    ]
    request = {"members": nodes, "replication_factor": settings.replication_factor}
    return _run(_Change(file, "apply", request, make, **how))


@cluster.command()
@click.argument("node")
@config_option
@click.option("--dead", is_flag=True, help="NODE is permanently lost: remove it without draining it.")
@_change_options
def remove(node: str, config: Path, dead: bool, **how: bool) -> int:
    """Remove NODE from the cluster.

    The other members take over its replicas. Then NODE leaves the cluster and its process exits.
    """

    def make(now: ClusterMap, statuses: Sequence[ClusterStatus]) -> ClusterMap:
        return (
            changes.take_out(now, node, living(statuses), voters(statuses))
            if dead
            else changes.leave(now, node)
        )

    return _run(_Change(config, "remove", {"node": node, "dead": dead}, make, **how))


@cluster.command()
@click.argument("node")
@config_option
@_change_options
def replace(node: str, config: Path, **how: bool) -> int:
    """Replace a member whose data directory is lost.

    Start NODE with an empty directory, before or after this command. It keeps its name and fetches its data
    from the other members.
    """

    def make(now: ClusterMap, statuses: Sequence[ClusterStatus]) -> ClusterMap:
        return changes.replace(now, node, living(statuses), voters(statuses))

    return _run(_Change(config, "replace", {"node": node}, make, **how))


@cluster.command()
@config_option
@click.option("--watch", "watching", is_flag=True, help="Keep updating the display until Ctrl-C.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON instead of text.")
def status(config: Path, watching: bool, as_json: bool) -> int:
    """Show members, replica moves and missing replicas."""
    return run_loop(_status(load_settings(config, as_client=True), watching=watching, as_json=as_json))


async def _status(settings: Settings, *, watching: bool, as_json: bool) -> int:
    async with ClusterApi(settings) as api:
        newest = await api.map()
        if watching:
            await watch(api, newest.version, until_done=False)
        statuses = await api.statuses()
    now = progress(statuses)
    if now is None:
        raise click.ClickException("the nodes of the cluster stopped responding")
    if as_json:
        echo_json(status_json(now))
    else:
        show(now)
        for line in elsewhere(newest, statuses):
            say(line)
    return 0


class _Change:
    """A requested membership change."""

    def __init__(
        self,
        file: Path,
        name: str,
        request: Mapping[str, Any],
        make: Callable[[ClusterMap, Sequence[ClusterStatus]], ClusterMap],
        *,
        as_json: bool,
        no_wait: bool,
        yes: bool,
        only_plan: bool,
    ) -> None:
        """`file` is the config file. `make` predicts the map after `request`, from the current map and the
        nodes' statuses."""
        self.file, self.settings = file, load_settings(file, as_client=True)
        self.name, self.request, self.make = name, request, make
        self.as_json, self.waits, self.asks = as_json, not no_wait, not yes
        self.only_plan = only_plan or (as_json and not yes)  # a program cannot answer a prompt
        self.founding_id = ""
        """The founding id of the cluster that the plan was made for."""


def _run(change: _Change) -> int:
    plan = run_loop(_plan(change))
    if change.only_plan:
        return 0
    version = plan.before.version
    if plan.has_changes:
        if change.asks:
            _ask()  # outside the event loop, where Ctrl-C would wait for the answer
        version = run_loop(_make(change, plan.before))
    if not change.waits:
        return 0
    try:
        run_loop(_wait(change, version))
    except KeyboardInterrupt:
        again = to_type("cluster", "status", "--watch", "--config", change.file)
        note(f"the change continues in the background; to watch it again: {again}")
        return INTERRUPTED
    return 0


class _Plan(NamedTuple):
    before: ClusterMap
    has_changes: bool
    """Whether the change would change anything."""


async def _plan(change: _Change) -> _Plan:
    """Compute and show the plan."""
    async with ClusterApi(change.settings) as api:
        before, statuses = await api.map(), await api.statuses()
        change.founding_id = api.founding_id
    try:
        after = change.make(before, statuses)
    except InvalidRequest as refusal:
        if "node" in change.request and before.member(change.request["node"]) is None:
            raise
        # The arguments are valid; the cluster's current state prevents the change.
        raise click.ClickException(refusal.message) from None
    planned = Planned.of(before, after, statuses, change.settings.storage.catch_up_bytes_per_s)
    plan = _Plan(before, after is not before)
    if change.as_json:
        echo_json({"cluster": change.settings.cluster_name, **planned.as_json()})
    else:
        say(f"cluster {change.settings.cluster_name!r}, version {before.version} of the map")
        _show(planned, has_changes=plan.has_changes)
    try:  # after the plan, which shows the addresses
        found = {node: at.address for node, at in listening(statuses).items()}
        check_reachable(before, after, found, voters(statuses))
    except InvalidRequest as refusal:
        raise click.ClickException(refusal.message) from None
    if planned.plan.addresses and not change.as_json:
        for line in elsewhere(after, statuses):
            say(f"after this change, {line}")
    return plan


async def _make(change: _Change, before: ClusterMap) -> int:
    """Apply the change if the map has not changed since the plan. Returns the version to wait for."""
    async with ClusterApi(change.settings, change.founding_id) as api:
        await api.map()  # learns the addresses of members that the file lacks
        made = await api.change(change.name, {"map_version": before.version, **change.request})
    return made.version


def _show(planned: Planned, *, has_changes: bool) -> None:
    if not has_changes:
        say("the cluster map already matches; nothing to change")
        return
    echo_table("", PLAN_COLUMNS, planned.rows())
    if planned.plan.addresses:
        echo_table("address changes", ADDRESS_COLUMNS, planned.address_rows())
    say(planned.summary())


def _ask() -> None:
    require_terminal("pass --yes to apply the change, or --plan to only show it")
    click.confirm("Apply this change?", abort=True, err=True)


async def _wait(change: _Change, version: int) -> None:
    async with ClusterApi(change.settings, change.founding_id) as api:
        await api.map()
        await watch(api, version, until_done=True)
