"""`allsource scavenge`: asks every node to remove deleted data from its files, and reports what is left."""

import asyncio
import time
from collections.abc import Awaitable
from dataclasses import dataclass, field
from typing import Any

import click
from aiohttp import ClientTimeout

from allsource.cli.admin import AdminClient, AdminError
from allsource.cli.backup.waiting import Waiting, waiting_deletions
from allsource.cli.by_namespace import namespaces_in
from allsource.cli.control.status import ClusterStatus, lost_lines
from allsource.cli.loop import run_loop
from allsource.cli.numbers import duration
from allsource.cli.options import (
    NOTHING_CHANGED,
    dry_run_option,
    json_option,
)
from allsource.cli.output import echo_json, echo_table, note, say
from allsource.cli.standalone import open_standalone
from allsource.cli.targets import Target, target_options
from allsource.cluster.membership.liveness import DOWN
from allsource.storage.model.answers import ScavengeResult
from allsource.storage.model.printable import pluralize

_PATH = "/v1/scavenge"
_REMOVES = (
    "This scavenge removes them: only events that are already in a backup can then be restored."
    " If the deletions were intended, you need do nothing"
)
_WOULD = "A scavenge would remove them. If a deletion may be wrong, run `allsource backup` first"
POLL_S = 0.1
PROGRESS_S = 2.0
PROBE_S = 2.0
"""How often a node is probed while it applies the retention policies, which has no time limit."""
SILENCE_S = 15.0
"""How long a node that has started its scavenge may fail to respond."""
ATTEMPTS = 3
"""A change of the cluster map may have copied deleted data to a node that had finished."""


@click.command()
@target_options
@click.option("--wait", is_flag=True, help="Wait until every node has finished, and report what is left.")
@click.option("--yes", is_flag=True, hidden=True)  # as for the commands that delete; there is no prompt
@dry_run_option("the state of each node")
@json_option("Print the nodes' reports as JSON.")
def scavenge(target: Target, wait: bool, yes: bool, dry_run: bool, as_json: bool) -> int:
    """Remove deleted and erased data from the nodes' files.

    Nodes also do this in the background. This command makes them do all of it now: apply the retention
    policies, rewrite their logs, prune old moves of marks, and purge their files. That includes the
    deleted events that nodes keep for the next backup, so take one first if a deletion may be wrong.

    With --wait, the exit status is 0 only if no file of any node holds what was deleted before the call.
    Otherwise it is 1, and the report names the nodes and checkpoints that may still hold it. Backups,
    exports and the data directories of removed nodes are outside the cluster, and keep their copies.

    On a database or a directory, the command does the work itself, and always waits. On a database, it
    needs the role that owns the tables, and all appends and reads wait while PostgreSQL rewrites them.
    """
    if wait and dry_run:
        raise click.UsageError("--dry-run starts nothing, so there is nothing to --wait for")
    if target.database:
        run_loop(_without_nodes(target, dry_run=dry_run, as_json=as_json))
        return 0
    return _on_nodes(target, wait=wait, dry_run=dry_run, as_json=as_json)


async def _without_nodes(target: Target, *, dry_run: bool, as_json: bool) -> None:
    async with open_standalone(target.database) as store:
        result = ScavengeResult(0, 0) if dry_run else await store.scavenge()
        pending, name = await store.unpurged(), store.description
    if as_json:
        echo_json({"ok": True, "database": name, "pending_deletions": pending, **result._asdict()})
    elif dry_run:
        say(f"{name} has had {pluralize(pending, 'deletion')} since its files were purged")
        say(NOTHING_CHANGED)
    else:
        say(
            f"retention deleted {pluralize(result.expired_events, 'event')};"
            f" {result.removed_bytes / 2**20:,.1f} MiB removed"
        )
        files, others = "table file", "the write-ahead log, its archives, and earlier dumps,"
        if target.is_embedded:
            files, others = "file", "earlier"
        say(f"no {files} of {name} holds data that was deleted before this scavenge")
        say(f"{others} backups and exports keep their copies")


def _on_nodes(target: Target, *, wait: bool, dry_run: bool, as_json: bool) -> int:
    nodes, final = run_loop(_run(target, starts=not dry_run, waits=wait))
    checkpoints = [checkpoint for node in nodes for checkpoint in node.report.get("checkpoints", ())]
    has_problems = any(node.problems for node in nodes)
    ok = not has_problems and not (wait and checkpoints)
    if as_json:
        reports = [{**node.report, "node": node.id, "problems": node.problems} for node in nodes]
        echo_json(
            {
                "ok": ok,
                "nodes": reports,
                "final_deletions": final.total,
                "final_deletions_complete": final.is_complete,
            }
        )
        return int(not ok)
    columns = ("node", "state", "pending deletions", "entries rewritten", "MiB removed")
    confirmed = max(node.report.get("covers", 0) for node in nodes)
    echo_table("", columns, [node.row(confirmed, waited=wait) for node in nodes])
    for node in nodes:
        for problem in node.problems:
            note(f"{node.id} may still hold deleted data: {problem}")
    if wait or dry_run:
        for copy in checkpoints:
            say(
                f"the checkpoint {copy['name']} on {copy['node']} may still hold deleted data:"
                f" {copy['path']}"
            )
    if wait:
        if checkpoints:
            say("remove a checkpoint with `allsource checkpoint remove NAME`")
        if has_problems:
            say("the scavenge is incomplete; run it again when these problems are solved")
        if ok:
            say("no file of any node holds data that was deleted before this scavenge")
        say("earlier backups and exports, and the data directories of removed nodes, keep their copies")
        say("`allsource receipt` lists them, and the read models")
    elif not dry_run and not has_problems:
        say("the nodes are scavenging; `allsource scavenge --wait` confirms the result")
    return int(not ok)


@dataclass
class _Node:
    """One node's part in the scavenge."""

    id: str
    address: str
    report: dict[str, Any] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)
    request: int = 0
    """The id of this command's request."""
    covers: int = 0
    """What that request asks the node to confirm for receipts (rule 143)."""
    is_starting: bool = False
    most_pending: tuple[int, float] = (0, 0.0)
    """The most pending deletions that `progress` has seen, and when it first did."""
    advice: list[str] = field(default_factory=list)
    """What to do if it cannot be asked."""

    @property
    def is_finished(self) -> bool:
        return bool(self.problems) or self.report["finished"] >= self.request

    def row(self, confirmed: int, *, waited: bool) -> list[str]:
        """`confirmed` is the highest count of deletions that a scavenge has confirmed on any node."""
        report = self.report
        if not report:
            return [self.id, "unknown", "", "", ""]
        state = "done" if waited else "started" if self.request else report["state"]
        is_running = self.request or report["finished"] < report["requested"]
        if (
            not (is_running or report["problems"] or report["erased_timers"])
            and report["covers"] < confirmed
        ):
            state = "missed"
        return [
            self.id,
            "incomplete" if self.problems else state,
            f"{report['pending_deletions']:,}",
            f"{report['rewritten_entries']:,}",
            f"{report['removed_bytes'] / 2**20:,.1f}",
        ]

    def progress(self, now_s: float) -> str:
        """What the node is doing, with an estimate once it has cleared some deletions."""
        if self.is_starting:
            return f"{self.id}: applying the retention policies"
        pending, (most, since_s) = self.report["pending_deletions"], self.most_pending
        line = (
            f"{self.id}: {self.report['state']}, {pluralize(pending, 'deletion')} pending,"
            f" {pluralize(self.report['rewritten_entries'], 'entry', 'entries')} rewritten"
        )
        if pending > most:
            self.most_pending = pending, now_s
        elif 0 < pending < most and self.report["state"] == "rewriting":
            line += f", about {duration((now_s - since_s) * pending / (most - pending))} until the purge"
        return line

    async def _start(self, admin: AdminClient) -> dict[str, Any]:
        """Request a scavenge, and wait for as long as the node responds to probes."""
        body = {"covers": self.covers} if self.covers else {}
        response = asyncio.create_task(
            admin.request_json("POST", self.address, _PATH, body, ClientTimeout())
        )
        self.is_starting, heard_at = True, time.monotonic()
        try:
            while not (await asyncio.wait([response], timeout=PROBE_S))[0]:
                try:
                    await admin.request_json("GET", self.address, _PATH)
                    heard_at = time.monotonic()
                except AdminError:
                    if not response.done() and time.monotonic() - heard_at > SILENCE_S:
                        raise
            return response.result()
        finally:
            self.is_starting = False
            response.cancel()

    async def ask(self, admin: AdminClient, *, starts: bool = False) -> str:
        """Fetch the report, or start a scavenge. Returns why that failed, or an empty string."""
        try:
            if starts:
                self.report = await self._start(admin)
                self.request = self.report["requested"]
            else:
                self.report = await admin.request_json("GET", self.address, _PATH)
        except AdminError as error:
            if not error.status:
                return f"it is down or unreachable at {self.address}: {error.reason}"
            return error.message
        return ""

    async def begin(self, admin: AdminClient, *, starts: bool) -> None:
        if not self.problems and (failure := await self.ask(admin, starts=starts)):
            self.problems = [". ".join([failure, *self.advice])]
            self._announce(failure)

    def _announce(self, failure: str) -> None:
        """Report a failure at once, because the other nodes may take minutes."""
        note(f"{self.id} has failed: {failure}")

    async def follow(self, admin: AdminClient) -> None:
        if self.problems:
            return
        heard_at, last_failure = time.monotonic(), ""
        while not self.is_finished:
            await asyncio.sleep(POLL_S)
            failure = await self.ask(admin, starts=self.report["requested"] < self.request)  # it restarted
            if not failure:
                heard_at = time.monotonic()
            elif time.monotonic() - heard_at > SILENCE_S:
                self.problems = [failure]
            elif not last_failure:
                self._announce(f"{failure}. Waiting {SILENCE_S:.0f} s for it to return")
            last_failure = failure
        if not self.problems and self.report["problems"]:
            self.problems = self.report["problems"]
            self._announce("; ".join(self.problems))


async def _run(target: Target, *, starts: bool, waits: bool) -> tuple[list[_Node], Waiting]:
    """Returns the nodes, and the deletions that waited for a backup."""
    async with target.connect() as client:
        view = await client.cluster()
        status = ClusterStatus.read(view)
        waiting = await waiting_deletions(target, status)
        if kept := waiting.describe(namespaces_in(view)):
            note(
                f"warning: {kept}, so that a wrong deletion can be undone. {_REMOVES if starts else _WOULD}"
            )
        for _ in range(ATTEMPTS):
            nodes = await _scavenge(target, status, starts=starts, waits=waits)
            if not waits or any(node.problems for node in nodes):
                return nodes, waiting
            before, status = status, ClusterStatus.read(await client.cluster())
            if status.map_version == before.map_version:
                return nodes, waiting
    for node in nodes:
        node.problems = ["the members or replicas of the cluster kept changing"]
    return nodes, waiting


async def _scavenge(target: Target, status: ClusterStatus, *, starts: bool, waits: bool) -> list[_Node]:
    nodes = [_Node(node.id, node.http_address, advice=lost_lines(node)) for node in status.nodes]
    down = {node.id for node in status.nodes if node.state == DOWN}  # they have nothing to prepare
    async with AdminClient(target.web, target.timeout_s, status) as admin:
        # The probe keeps a hung node from delaying the others. Each leader applies the retention policies
        # at the first request, so only the second one covers the truncations of all leaders.
        for is_request in (False, *[True, True] * starts):
            await _with_progress(nodes, [node.begin(admin, starts=is_request) for node in nodes])
            leaders = [node for node in nodes if not (node.problems and node.id in down)]
            prepared = min((node.report.get("prepared", 0) for node in leaders), default=0)
            for node in nodes:
                node.covers = prepared
        if waits:
            await _with_progress(nodes, [node.follow(admin) for node in nodes])
    return nodes


async def _with_progress(nodes: list[_Node], calls: list[Awaitable[None]]) -> None:
    running, last_line = asyncio.gather(*calls), ""
    while not (await asyncio.wait([running], timeout=PROGRESS_S))[0]:
        busy = [node for node in nodes if node.is_starting or (node.request and not node.is_finished)]
        if busy and (line := "; ".join(node.progress(time.monotonic()) for node in busy)) != last_line:
            note(last_line := line)
    await running
