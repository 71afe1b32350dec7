"""The command line of `allsource init`."""

from __future__ import annotations

from pathlib import Path

import click

from allsource.cli.init.files import create
from allsource.cli.init.plan import DEFAULT_NAME, DEFAULT_NODES, hosts_plan, local_plan, parse_hosts
from allsource.cli.init.steps import next_steps
from allsource.cli.options import NewPath
from allsource.cli.output import our_command, say
from allsource.config.schema import NODES_MAX
from allsource.config.values import Name

_DEFAULT_USER = "admin"


def _hosts(_context: click.Context, _parameter: click.Parameter, lists: tuple[str, ...]) -> list[str]:
    try:
        return parse_hosts(",".join(lists)) if lists else []
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def _name(_context: click.Context, _parameter: click.Parameter, text: str | None) -> str | None:
    try:
        return None if text is None else Name().parse(text)
    except ValueError:
        raise click.BadParameter(f"found {text!r}; allowed: {Name.allowed}") from None


@click.command()
@click.argument("directory", metavar="[DIR]", default=".", type=NewPath(file_okay=False, path_type=Path))
@click.option(
    "--nodes",
    "count",
    type=click.IntRange(1, NODES_MAX),
    metavar="N",
    help=f"Run this many nodes on this machine, on free ports; by default {DEFAULT_NODES}.",
)
@click.option(
    "--hosts",
    multiple=True,
    metavar="A,B,C",
    callback=_hosts,
    help="Run one node on each of these machines, with TLS and users. Give names or IP addresses.",
)
@click.option("--name", default=DEFAULT_NAME, show_default=True, callback=_name, help="The cluster's name.")
@click.option("--user", callback=_name, help=f"With --hosts, the first user; by default {_DEFAULT_USER}.")
def init(directory: Path, count: int | None, hosts: list[str], name: str, user: str | None) -> int:
    """Create the config file of a new cluster.

    Writes allsource.yaml with new secrets to DIR, by default the current directory, and prints the next
    steps. With --hosts it also creates the CAs, a certificate for each node, and a first user, whose access
    token is shown only once.

    The command never replaces a file. It adds the secrets and the data directory to DIR/.gitignore.
    """
    if hosts and count is not None:
        raise click.UsageError("pass either --nodes for this machine or --hosts for several, not both")
    if user and not hosts:
        raise click.UsageError("--user needs --hosts; for users on this machine, see `allsource users add`")
    if hosts:
        plan = hosts_plan(hosts, name, user or _DEFAULT_USER)
    else:
        plan = local_plan(count or DEFAULT_NODES, name)
    token = create(plan, directory)
    for line in next_steps(plan, directory, token, our_command(directory.resolve())):
        say(line)
    return 0
