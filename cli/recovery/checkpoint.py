"""`allsource checkpoint`: asks running nodes to copy their stores inside their data directories."""

import asyncio
from collections.abc import Callable
from typing import Any, NamedTuple
from urllib.parse import quote

import click
from aiohttp import ClientTimeout

from allsource.cli.admin import NO_ANSWER, UNREACHABLE, AdminClient, AdminError
from allsource.cli.control.status import ClusterStatus
from allsource.cli.cut import CutSearch, find_cut
from allsource.cli.loop import run_loop, waiting_for
from allsource.cli.options import (
    ShorthandGroup,
    json_option,
)
from allsource.cli.output import echo_json, echo_table, note
from allsource.cli.targets import Target, target_options

_PATH = "/v1/checkpoints"
COPY_TIMEOUT_S = 600.0
"""How long a node that creates a checkpoint may be silent. It responds to nothing while it links files."""
PROBE_EVERY_S = 1.0
_UNLIMITED = ClientTimeout()


def _options(command: Callable[..., Any]) -> Callable[..., Any]:
    on = click.option("--on", "wanted", multiple=True, metavar="ID", help="Only this node; repeatable.")
    return target_options(on(json_option("Print the nodes' responses as JSON.")(command)))


@click.group(cls=ShorthandGroup, no_args_is_help=False)
def checkpoint() -> None:
    """Create, list or remove checkpoints on the nodes' disks.

    A checkpoint is a copy of a node's store in `checkpoints/NAME` of its data directory. `allsource verify
    --data-dir` checks it, and open_repository("rocksdb:///...") reads it. A node cannot start from it.

    `allsource checkpoint NAME` is short for `create NAME`, and `allsource checkpoint` for `list`. A node
    that does not respond within --timeout is skipped. The exit status is 1 unless every requested node
    succeeded.
    """


@checkpoint.command()
@_options
@click.argument("name")
def create(name: str, **options: Any) -> int:
    """Create a checkpoint on every node while it keeps serving.

    The command first finds a consistent cut: the state of all partitions at one instant, including
    everything acknowledged before it. Appends pause briefly for this. Each checkpoint stores the cut, and
    `allsource restore` returns to it. If no cut is found, the command warns and still creates the
    checkpoints.
    """
    return _run(_Request(name, remove=False), **options)


@checkpoint.command("list")
@_options
def list_(**options: Any) -> int:
    """List the checkpoints of every node."""
    return _run(_LIST, **options)


@checkpoint.command("remove")
@_options
@click.argument("name")
def remove_(name: str, **options: Any) -> int:
    """Remove a checkpoint from every node.

    Checkpoints keep old files on disk, and a node keeps at most `limits.checkpoints_max`.
    """
    return _run(_Request(name, remove=True), **options)


@click.command()
@_options
@click.argument("name", required=False)
def _shorthand(name: str | None, **options: Any) -> int:
    """Create the checkpoint NAME, or list the checkpoints."""
    return _run(_Request(name, remove=False), **options)


checkpoint.shorthand = _shorthand  # runs if no subcommand is named


def _run(request: _Request, *, target: Target, wanted: tuple[str, ...], as_json: bool) -> int:
    responses, search = run_loop(_ask(target, request, wanted))
    if as_json:
        result = {
            "ok": all(response.ok for response in responses),
            "nodes": [response.as_json() for response in responses],
        }
        echo_json(result if search is None else {**result, "cut": search.indexes})
    else:
        echo_table(
            "",
            ("node", "checkpoint", "taken", "MiB", "path"),
            [row for each in responses for row in each.rows()],
        )
        for response in responses:
            if not response.ok:
                note(f"{response.node}: {response.body['message']} [{response.body['error']}]")
    if search is not None and search.indexes is None and any(response.ok for response in responses):
        note(
            f"warning: these checkpoints have no consistent cut: {search.failure}. Their partitions end at"
            " different times, so `restore` may need --all-events"
        )
    return int(not all(response.ok for response in responses))


class _Response(NamedTuple):
    """One node's response."""

    node: str
    ok: bool
    body: dict[str, Any]

    def as_json(self) -> dict[str, Any]:
        return {**self.body, "node": self.node, "ok": self.ok}

    def rows(self) -> list[list[str]]:
        infos = self.body.get("checkpoints", [self.body]) if self.ok else []
        return [
            [
                self.node,
                info["name"],
                # A checkpoint loses its creation time once a program opens it as a repository.
                info["taken"] or "opened as a repository",
                str(info["size_bytes"] >> 20),
                info["path"],
            ]
            for info in infos
        ]


class _Request(NamedTuple):
    """A request to create or remove the named checkpoint, or to list all if there is no name."""

    name: str | None
    remove: bool
    cut: list[int] | None = None
    """The consistent cut that a new checkpoint stores: one log index per partition."""

    @property
    def creates(self) -> bool:
        return self.name is not None and not self.remove

    async def send(self, admin: AdminClient, address: str) -> dict[str, Any]:
        """The work grows with the store, so wait for as long as the node responds to other requests."""
        response = asyncio.create_task(self._send(admin, address))
        watch = asyncio.create_task(_watch(admin, address, COPY_TIMEOUT_S if self.creates else None))
        try:
            await asyncio.wait((response, watch), return_when=asyncio.FIRST_COMPLETED)
            if response.done():
                return response.result()
            raise AdminError(NO_ANSWER, watch.result())
        finally:
            response.cancel()
            watch.cancel()

    async def _send(self, admin: AdminClient, address: str) -> dict[str, Any]:
        if self.name is None:
            return await admin.request_json("GET", address, _PATH, None, _UNLIMITED)
        if self.remove:
            path = f"{_PATH}/{quote(self.name, safe='')}"
            return await admin.request_json("DELETE", address, path, None, _UNLIMITED)
        body = {"name": self.name} if self.cut is None else {"name": self.name, "cut": self.cut}
        return await admin.request_json("POST", address, _PATH, body, _UNLIMITED)


_LIST = _Request(None, remove=False)


async def _watch(admin: AdminClient, address: str, timeout_s: float | None) -> str:
    """Wait until the node can no longer be working on a request, and return the reason."""
    while True:
        await asyncio.sleep(PROBE_EVERY_S)
        try:
            status = await admin.request_json("GET", address, "/v1/cluster", None, timeout_s)
        except AdminError as error:
            if not error.status:
                return error.reason
        else:
            if any(node["id"] == status["node"] and node.get("disk_hangs") for node in status["nodes"]):
                return "its disk hangs"


async def _ask(
    target: Target, request: _Request, wanted: tuple[str, ...]
) -> tuple[list[_Response], CutSearch | None]:
    """Send the request to the `wanted` nodes, by default all. A creation first searches for a cut.
    Returns the responses, and the result of that search."""
    async with target.connect() as client:
        status = ClusterStatus.read(await client.cluster())
    nodes = status.nodes
    if unknown := sorted(set(wanted) - {node.id for node in nodes}):
        known = ", ".join(node.id for node in nodes)
        raise click.UsageError(f"the cluster has no node {unknown[0]!r}; it has {known}")
    async with AdminClient(target.web, target.timeout_s, status) as admin:
        search = None
        if request.creates:
            addresses = {node.id: node.http_address for node in nodes}
            search = await find_cut(admin, addresses, "/v1/cut", len(status.partitions), target.timeout_s)
            request = request._replace(cut=search.indexes)
        responses = [  # one at a time: each node stalls briefly at the end of its copy
            await _ask_one(admin, node.id, node.http_address, request)
            for node in nodes
            if not wanted or node.id in wanted
        ]
        return responses, search


async def _ask_one(admin: AdminClient, node: str, address: str, request: _Request) -> _Response:
    if request.creates:  # probe first, so that a hung node does not delay the others
        probe = await _ask_one(admin, node, address, _LIST)
        if not probe.ok:
            return probe
    try:
        with waiting_for(f"{node} to finish the request"):
            return _Response(node, ok=True, body=await request.send(admin, address))
    except AdminError as error:
        if error.status:  # the node has responded, with an HTTP error
            return _Response(node, ok=False, body=dict(error.details))
        outcome = (
            "nothing was changed on this node"
            if error.code == UNREACHABLE or request.name is None
            else "the request may have succeeded; list the checkpoints to find out"
        )
        what = "cannot be reached at" if error.code == UNREACHABLE else "no response from"
        message = f"{what} {admin.web.url(address, _PATH)}: {error.reason}; {outcome}"
        return _Response(node, ok=False, body={"error": error.code, "message": message})
