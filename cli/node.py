"""`allsource node`: runs one node in this process until SIGTERM."""

from __future__ import annotations

import os
import socket
from pathlib import Path

import click

from allsource.cli.config_file import config_argument
from allsource.cli.control.processes import die_with_parent
from allsource.cli.preflight import reject_misplaced_data, require_platform
from allsource.config.file_permissions import exposures
from allsource.config.listening import nodes_named
from allsource.config.load import load_settings
from allsource.config.schema import Settings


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
def node(file: Path, node_id: str | None, join: tuple[str, ...], obsolete: str, *, waits: bool) -> int:
    """Run one node of FILE in the foreground.

    SIGTERM or Ctrl-C shuts the node down gracefully. A node that is not yet a member asks to join the
    cluster.
    """
    is_child = die_with_parent()
    settings = load_settings(file)
    require_platform(settings.storage.traits)
    if node_id is None:
        node_id = _id_of_this_machine(settings, file)
    known = [node.id for node in settings.nodes]
    if node_id not in known:
        raise click.UsageError(f"{file} has no node {node_id!r}; it has {', '.join(known)}")
    reject_misplaced_data(settings, file, [node_id])
    # Files contain events, so only this user may read them. RocksDB has no option for the file mode.
    os.umask(0o077)
    from allsource.node.daemon import run_node  # large, so imported only when a node runs

    # `launch` starts many nodes from one file and prints the exposures once itself.
    warnings = [*settings.warnings, *(() if is_child else exposures(file))]
    return run_node(
        settings, node_id, warnings=warnings, join=join, obsolete=obsolete, waits_for_disk_check=waits
    )


def _id_of_this_machine(settings: Settings, file: Path) -> str:
    host_name = socket.gethostname()
    matches = nodes_named(settings, host_name)
    if len(matches) == 1:
        return matches[0].id
    listed = ", ".join(f"{node.id} ({node.host})" for node in matches or settings.nodes)
    raise click.UsageError(
        f"this machine's host name {host_name!r} matches {'several' if matches else 'none'} of the nodes in"
        f" {file}: {listed}. Choose one with --id or $ALLSOURCE_NODE_ID"
    )
