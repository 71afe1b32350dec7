"""`allsource node`: runs one node in this process, or all nodes of a machine, until SIGTERM."""

import socket
from itertools import chain
from pathlib import Path

import click

from allsource.cli.config_file import config_argument
from allsource.cli.control.processes import die_with_parent
from allsource.cli.preflight import (
    reject_leaving_a_volume,
    reject_misplaced_data,
    reject_missing_store,
    require_platform,
)
from allsource.config.file_permissions import exposures
from allsource.config.listening import nodes_named
from allsource.config.load import load_settings
from allsource.config.machines import nodes_to_run, process_count, share_of, stored_nodes, with_nodes
from allsource.config.schema import NodeSettings, Settings
from allsource.config.values import AUTO, written_address
from allsource.node.bootstrap.store_record import StoreRecord


@click.command()
@config_argument
@click.option(
    "--id",
    "node_id",
    envvar="ALLSOURCE_NODE_ID",
    help="The id of the node in FILE to run. Default: $ALLSOURCE_NODE_ID, or the node whose id or host"
    " matches this machine's host name.",
)
@click.option(
    "--join",
    metavar="HOST:PORT",
    multiple=True,
    help="HTTP address of a member of the cluster to join, if FILE lists none; repeatable.",
)
@click.option(
    "--ignore-cluster",
    "obsolete",
    metavar="FOUNDING_ID",
    default="",
    help="Serve even though a node of this obsolete cluster has claimed this node's name. The error"
    " message gives the id. Needed only once.",
)
@click.option(
    "--wait-for-disk-check",
    "waits",
    is_flag=True,
    envvar="ALLSOURCE_WAIT_FOR_DISK_CHECK",
    help="After a failed fsync, wait at the next start until the marker file is removed, instead of exiting"
    " with status 74. For a supervisor that always restarts. Default: $ALLSOURCE_WAIT_FOR_DISK_CHECK.",
)
@click.option(
    "--single", is_flag=True, help="Run only the node with this id, even if its entry has more `processes`."
)
def node(
    file: Path,
    node_id: str | None,
    join: tuple[str, ...],
    obsolete: str,
    *,
    waits: bool,
    single: bool = False,
) -> int:
    """Run one node of FILE in the foreground.

    SIGTERM or Ctrl-C shuts the node down gracefully. A node that is not yet a member asks to join the
    cluster.

    If the entry has several `processes`, the command runs all its nodes and restarts those that exit.
    """
    is_child = die_with_parent()
    settings = load_settings(file)
    require_platform(settings.storage.traits)
    me = _node_named(settings, file, _id_of_this_machine(settings, file) if node_id is None else node_id)
    neighbours = nodes_to_run(settings, me.machine_id)
    record = None if me.machine else StoreRecord.of(settings, file)
    if not join:
        reject_missing_store(record, neighbours)
    # A parent starts many nodes from one file and prints the exposures once itself.
    exposed = [] if is_child else list(exposures(file))
    if len(neighbours) > 1 and not (single or me.machine):
        from allsource.cli.nodes.machine import supervise

        reject_leaving_a_volume(settings, neighbours)
        options = [f"--join={address}" for address in join]
        options += [f"--ignore-cluster={obsolete}"] if obsolete else []
        options += ["--wait-for-disk-check"] if waits else []
        return supervise(
            settings, file, neighbours, options, [*exposed, *_beyond_limits(settings, me, neighbours)]
        )
    warnings = [*settings.warnings, *exposed, *(() if me.machine else _unlisted_stores(settings, me))]
    if me not in settings.nodes:  # the founders do not know it, so it can only join
        first = settings.node(me.machine)
        join = (*join, written_address(first.host, first.http_port))
    settings = share_of(with_nodes(settings, [me]), len(neighbours))
    reject_misplaced_data(settings, file, [me.id])
    reject_leaving_a_volume(settings, [me])
    from allsource.node.daemon import run_node  # large, so imported only when a node runs

    return run_node(
        settings,
        me.id,
        warnings=warnings,
        join=join,
        obsolete=obsolete,
        waits_for_disk_check=waits,
        record=record,
    )


def _node_named(settings: Settings, file: Path, node_id: str) -> NodeSettings:
    """A node of the file, or one that still has data although `processes` was lowered."""
    stored = (node for entry in settings.machines for node in stored_nodes(settings, entry))
    for candidate in chain(settings.all_nodes, stored):
        if candidate.id == node_id:
            return candidate
    known = ", ".join(node.id for node in settings.nodes)
    raise click.UsageError(f"{file} has no node {node_id!r}; it has {known}")


def _beyond_limits(settings: Settings, entry: NodeSettings, nodes: list[NodeSettings]) -> list[str]:
    """A warning if more nodes have data than `auto` would start."""
    count = process_count(settings, entry)
    if entry.processes != AUTO or len(nodes) <= count:
        return []
    return [
        f"`processes: auto` allows {count} here, but {len(nodes)} nodes run, because they have data. Raise"
        f" the limits on CPU and memory, or write `processes: {count}` and run `allsource cluster apply`"
    ]


def _unlisted_stores(settings: Settings, entry: NodeSettings) -> list[str]:
    """A warning for each node of this machine that has data, but that the file no longer lists."""
    until = (
        "it runs until `allsource cluster apply` has removed it"
        if entry.processes
        else "it is not started. If it is still a member, set `processes: 1`, restart this command and run"
        " `allsource cluster apply`"
    )
    return [
        f"{node.id} has data in {node.data_dir}, but the file no longer lists it; {until}. After its"
        " removal, delete the directory"
        for node in stored_nodes(settings, entry)
        if node not in settings.all_nodes
    ]


def _id_of_this_machine(settings: Settings, file: Path) -> str:
    host_name = socket.gethostname()
    matches = nodes_named(settings, host_name)
    if len(matches) == 1:
        return matches[0].id
    listed = ", ".join(f"{node.id} ({node.host})" for node in matches or settings.machines)
    raise click.UsageError(
        f"this machine's host name {host_name!r} matches {'several' if matches else 'none'} of the nodes in"
        f" {file}: {listed}. Choose one with --id or $ALLSOURCE_NODE_ID"
    )
