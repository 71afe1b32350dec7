"""`allsource checkpoint`: asks running nodes to copy their stores inside their data directories."""

from __future__ import annotations

from typing import Any, NamedTuple
from urllib.parse import quote

import click

from allsource.cli.admin import UNREACHABLE, AdminClient, AdminError
from allsource.cli.control.status import ClusterStatus
from allsource.cli.cut import CutSearch, find_cut
from allsource.cli.loop import run_loop
from allsource.cli.output import echo_json, echo_table, note
from allsource.cli.targets import Target, target_options

_PATH = "/v1/checkpoints"
COPY_TIMEOUT_S = 600.0
"""A node first flushes its memory, which takes a while on a slow disk."""


@click.command()
@target_options
@click.argument("name", required=False)
@click.option("--remove", is_flag=True, help="Remove the checkpoint NAME instead of creating it.")
@click.option("--on", "wanted", multiple=True, metavar="ID", help="Only this node; repeatable.")
@click.option("--json", "as_json", is_flag=True, help="Print the nodes' responses as JSON.")
def checkpoint(
    target: Target, name: str | None, remove: bool, wanted: tuple[str, ...], as_json: bool
) -> int:
    """Create, list or remove checkpoints (backups).

    With NAME, every node creates a checkpoint: a copy of its store, taken while it keeps serving. Without
    NAME, the command lists the checkpoints. A node that does not respond within --timeout is skipped. The
    exit status is 1 unless every requested node succeeded.

    The command first finds a consistent cut: the state of all partitions at one instant, including
    everything acknowledged before it. Appends pause briefly for this. Each checkpoint stores the cut, and
    `allsource restore` returns to it. If no cut is found, the command warns and still creates the
    checkpoints.

    A checkpoint is stored in `checkpoints/NAME` in the data directory. `allsource verify --data-dir` checks
    it, and open_repository("rocksdb:///...") reads it. A node cannot start from it. Remove checkpoints that
    you no longer need: they keep old files on disk, and a node keeps at most `limits.checkpoints_max`.
    """
    if remove and name is None:
        raise click.UsageError("--remove needs the NAME of a checkpoint")
    answers, cut = run_loop(_ask(target, _Request(name, remove), wanted))
    if as_json:
        result = {"ok": all(one.ok for one in answers), "nodes": [one.as_json() for one in answers]}
        echo_json(result if cut is None else {**result, "cut": cut.indexes})
    else:
        echo_table(
            "", ("node", "checkpoint", "taken", "MiB", "path"), [r for a in answers for r in a.rows()]
        )
        for one in answers:
            if not one.ok:
                note(f"{one.node}: {one.body['message']} [{one.body['error']}]")
    if cut is not None and cut.indexes is None and any(one.ok for one in answers):
        note(
            f"warning: these checkpoints have no consistent cut: {cut.failure}. They can be restored, but"
            " their partitions end at different times"
        )
    return int(not all(one.ok for one in answers))


class _Response(NamedTuple):
    """One node's response."""

    node: str
    ok: bool
    body: dict[str, Any]

    def as_json(self) -> dict[str, Any]:
        return {**self.body, "node": self.node, "ok": self.ok}

    def rows(self) -> list[list[str]]:
        found = self.body.get("checkpoints", [self.body]) if self.ok else []
        return [
            [
                self.node,
                one["name"],
                one["taken"] or "opened as a repository",
                str(one["size_bytes"] >> 20),
                one["path"],
            ]
            for one in found
        ]


class _Request(NamedTuple):
    """A request to create or remove the named checkpoint, or to list all if there is no name."""

    name: str | None
    remove: bool
    cut: list[int] | None = None

    @property
    def makes(self) -> bool:
        return self.name is not None and not self.remove

    async def send(self, admin: AdminClient, address: str) -> dict[str, Any]:
        if self.name is None:
            return await admin.request_json("GET", address, _PATH)
        if self.remove:
            return await admin.request_json("DELETE", address, f"{_PATH}/{quote(self.name, safe='')}")
        body = {"name": self.name} if self.cut is None else {"name": self.name, "cut": self.cut}
        return await admin.request_json("POST", address, _PATH, body, COPY_TIMEOUT_S)


_LIST = _Request(None, remove=False)


async def _ask(
    target: Target, request: _Request, wanted: tuple[str, ...]
) -> tuple[list[_Response], CutSearch | None]:
    async with target.connect() as client:
        status = ClusterStatus.read(await client.cluster())
    nodes = status.nodes
    if unknown := sorted(set(wanted) - {node.id for node in nodes}):
        known = ", ".join(node.id for node in nodes)
        raise click.UsageError(f"the cluster has no node {unknown[0]!r}; it has {known}")
    async with AdminClient(target.web, target.timeout_s, status.founding_id) as admin:
        cut = None
        if request.makes:
            addresses = {node.id: node.http_address for node in nodes}
            cut = await find_cut(admin, addresses, "/v1/cut", len(status.partitions), target.timeout_s)
        answers = []
        for node in nodes:  # one at a time: each node stalls briefly at the end of its copy
            if not wanted or node.id in wanted:
                own = (
                    request if cut is None or node.id in cut.outdated else request._replace(cut=cut.indexes)
                )
                answers.append(await _ask_one(admin, node.id, node.http_address, own))
        return answers, cut


async def _ask_one(admin: AdminClient, node: str, address: str, request: _Request) -> _Response:
    if request.makes:  # probe first, so that a hung node does not delay the others
        probe = await _ask_one(admin, node, address, _LIST)
        if not probe.ok:
            return probe
    try:
        return _Response(node, True, await request.send(admin, address))
    except AdminError as error:
        if error.status:
            return _Response(node, False, dict(error.details))
        outcome = (
            "nothing was changed on this node"
            if error.code == UNREACHABLE or request.name is None
            else "the request may have succeeded; list the checkpoints to find out"
        )
        what = "cannot be reached at" if error.code == UNREACHABLE else "no response from"
        message = f"{what} {admin.web.url(address, _PATH)}: {error.reason}; {outcome}"
        return _Response(node, False, {"error": error.code, "message": message})
