"""The command line of `allsource init`, and the instructions that it prints.

Each indented line of the instructions can be pasted into a shell.
"""

import os
import shlex
from collections.abc import Iterator
from pathlib import Path

import click

from allsource.cli.config_file import CONFIG_VARIABLE, LOCAL_CONFIG
from allsource.cli.init.files import CERTIFICATE_DAYS, authority_directory, create, token_file
from allsource.cli.init.plan import (
    DEFAULT_NAME,
    DEFAULT_NODES,
    HTTP_PORT,
    PORT,
    PROCESSES,
    TLS_FILES,
    USERS_FILE,
    Plan,
    address_of,
    hosts_plan,
    local_plan,
    parse_hosts,
    reserved,
)
from allsource.cli.options import NewPath
from allsource.cli.output import may_show_credential, our_command, say, to_type
from allsource.cli.targets import SECRET_VARIABLE
from allsource.config.schema import NODES_MAX
from allsource.config.values import AUTO, Name, written_address
from allsource.storage.model.printable import pluralize

_DEFAULT_USER = "admin"

EXAMPLE_APPEND = """append hello '{"name": "world"}' --type Greeted"""
EXAMPLE_BODY = '{"expected_version": "any", "events": [{"type": "Greeted", "data": {"name": "world"}}]}'

_REMOTE_DIRECTORY = "allsource"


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


def _processes(_context: click.Context, _parameter: click.Parameter, text: str | None) -> int:
    try:
        return 0 if text is None else PROCESSES.parse(text)
    except ValueError:
        raise click.BadParameter(f"found {text!r}; allowed: {PROCESSES.allowed}") from None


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
@click.option(
    "--processes",
    metavar="N|auto",
    callback=_processes,
    help="Run N nodes in place of each one, to use N cores of its machine. With auto, one for each core.",
)
@click.option("--name", default=DEFAULT_NAME, show_default=True, callback=_name, help="The cluster's name.")
@click.option("--user", callback=_name, help=f"With --hosts, the first user; by default {_DEFAULT_USER}.")
def init(
    directory: Path, count: int | None, hosts: list[str], name: str, user: str | None, processes: int = 0
) -> int:
    """Create the config file of a new cluster.

    Writes allsource.yaml with new secrets to DIR, by default the current directory, and prints the next
    steps. With --hosts it also creates the CAs, a certificate for each node, and a first user, whose access
    token is shown only once. Outside a terminal, the token goes to a private file instead.

    The command never replaces a file. It adds the secrets and the data directory to DIR/.gitignore.
    """
    if hosts and count is not None:
        raise click.UsageError("pass either --nodes for this machine or --hosts for several, not both")
    if user and not hosts:
        raise click.UsageError("--user needs --hosts; for users on this machine, see `allsource users add`")
    machines = len(hosts) or count or DEFAULT_NODES
    if machines * processes > NODES_MAX:
        raise click.UsageError(
            f"{machines} x {processes} processes are {machines * processes} nodes, and a cluster has at"
            f" most {NODES_MAX}; pass --processes {NODES_MAX // machines} or less"
        )
    if hosts:
        plan = hosts_plan(hosts, name, user or _DEFAULT_USER, processes)
    else:
        plan = local_plan(machines, name, processes)
    stores_token = bool(plan.user) and not may_show_credential()
    token = create(plan, directory, stores_token=stores_token)
    for line in next_steps(
        plan, directory, "" if stores_token else token, our_command(directory.resolve())
    ):
        say(line)
    return 0


def next_steps(plan: Plan, directory: Path, token: str, command: str) -> Iterator[str]:
    """The lines to print. `command` runs `allsource` on this machine. Without a `token`, the first user's
    is in its file."""
    processes = plan.nodes[0].processes
    nodes = pluralize(len(plan.nodes) * max(1, processes), "node")
    if processes == AUTO:
        nodes = f"one node for each core, and at least {len(plan.nodes)},"
    where = "this machine" if plan.is_local else ", ".join(node.host for node in plan.nodes)
    yield f"Created {directory / LOCAL_CONFIG}: {nodes} on {where}."
    if plan.user:
        yield f"Created certificates for {CERTIFICATE_DAYS} days, and the user {plan.user} with all roles."
    if not directory.samefile("."):
        yield from ("", "Run the commands below in that directory:")
        yield f"  cd {'./' if str(directory).startswith('-') else ''}{shlex.quote(str(directory))}"
    if plan.is_local:
        yield from ("", "Start the cluster, and leave it running:", f"  {command} launch")
    else:
        yield from _deployment(plan)
    yield from _first_append(plan, token, command)
    if notes := list(_notes(plan, directory)):
        yield from ("", *notes)


def _deployment(plan: Plan) -> Iterator[str]:
    yield from ("", "Copy to each machine the files that its node needs:")
    unpack = shlex.quote(f"mkdir -p {_REMOTE_DIRECTORY} && tar -xof - -C {_REMOTE_DIRECTORY}")
    for node in plan.nodes:
        files = shlex.join([str(LOCAL_CONFIG), USERS_FILE, *node.tls_files])
        yield f"  tar -cf - {files} | ssh {node.host} {unpack}"
    yield ""
    further = reserved(plan.nodes[0].processes) - 1
    ports = " and ".join(f"{port}-{port + further}" if further else str(port) for port in (PORT, HTTP_PORT))
    its_nodes = "its nodes" if further else "its node"
    yield f"On each machine, install allsource, open TCP ports {ports}, and start {its_nodes}."
    yield "The first start needs all nodes, in any order:"
    for node in plan.nodes:
        yield f"  cd {_REMOTE_DIRECTORY} && {to_type('node', '--id', node.id)}    # on {node.host}"


def _first_append(plan: Plan, token: str, command: str) -> Iterator[str]:
    first = plan.nodes[0]
    curl, scheme = "curl -g" if ":" in first.host else "curl", "http"
    if token:
        yield from ("", f"This is the access token of {plan.user}. Save it now; it is shown only once:")
        yield f"  export {SECRET_VARIABLE}={shlex.quote(token)}"
    elif plan.user:
        yield from ("", f"This file has the access token of {plan.user}. Save it, and delete the file:")
        yield f'  export {SECRET_VARIABLE}="$(cat {shlex.quote(token_file(plan))})"'
    if plan.user:
        curl += f' --cacert {TLS_FILES["peer_ca"]} -H "authorization: Bearer ${SECRET_VARIABLE}"'
        scheme = "https"
    else:
        curl += f' -H "authorization: Bearer $({command} config client-secret)"'
    url = f"{scheme}://{written_address(first.host, first.http_port)}/v1/streams/hello/events"
    yield from (
        "",
        f"Append and read{' in a second terminal' if plan.is_local else ''}, in this directory:",
    )
    yield f"  {curl} {url} -H content-type:application/json -d '{EXAMPLE_BODY}'"
    yield f"  {command} {EXAMPLE_APPEND}"
    yield f"  {command} read hello"
    yield f"  {command} status"


def _notes(plan: Plan, directory: Path) -> Iterator[str]:
    if not plan.is_local:
        yield (
            f"Keep {authority_directory(plan)} private and off the nodes' machines. You need it to renew"
            " certificates, and its keys can impersonate any node or client."
        )
        if any(address_of(node.host) for node in plan.nodes):
            yield "A node that is listed by address must keep that address. With a host name, it can move."
    if len(plan.nodes) < 3:
        unit = "machines" if plan.nodes[0].processes else "nodes"
        yield f"With fewer than 3 {unit}, the cluster accepts no appends while a node is down."
    named = os.environ.get(CONFIG_VARIABLE)
    if named and os.path.realpath(named) != os.path.realpath(directory / LOCAL_CONFIG):
        yield f"${CONFIG_VARIABLE} names {named} and takes precedence over the new file; unset it first."
