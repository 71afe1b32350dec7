"""The receipts of erasures in a cluster (rule 142). Any node issues one, from the scavenge reports of all.

The node asks its peers with the cluster secret, and reads the groups' records itself. So the user needs
only the role `delete`. The scavenges of namespaces' users are requested and confirmed apart from each
other (rule 150): `within` is the key of the receipt's `ErasureScope`, or empty for the whole store.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import filterfalse
from typing import Any

import aiohttp
import msgspec

from allsource.cluster.membership.cluster_map import ClusterMap
from allsource.cluster.membership.health import why_silent
from allsource.cluster.protocol.group_reads import GroupReads
from allsource.cluster.protocol.requests import (
    HiddenGroups,
    ReadHiddenGroups,
    ReadMark,
    ReadReceipt,
    ReadStream,
    Request,
    StreamPage,
)
from allsource.cluster.sockets.http import why_no_response
from allsource.cluster.sockets.long_requests import while_alive
from allsource.common.receipts.deleted_labels import is_confirmation
from allsource.common.receipts.issuing import issue
from allsource.node.admission.authorization import MissingGrant, denied
from allsource.node.admission.users import User, Users
from allsource.node.checkpoints import ScavengeControl
from allsource.node.namespaces.groups import audience_of, hidden_groups
from allsource.node.namespaces.receipts import new_receipt, stored_receipt
from allsource.node.peer_requests import PeerRequests
from allsource.node.reconcile.reconciler import NEWEST, map_in
from allsource.node.replica.member import ServingNode
from allsource.node.requests.context import Reply
from allsource.node.requests.faults import OnFault
from allsource.node.requests.internal import call
from allsource.storage.model.deletion.erasure_receipt import (
    START,
    UNSEEN_IN_POSTGRESQL,
    DataCopy,
    ErasureReceipt,
    ReceiptId,
    not_scavenged,
    with_erased_timers,
)
from allsource.storage.model.deletion.erasure_scope import ErasureScope
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import (
    AccessDenied,
    AllsourceError,
    InvalidRequest,
    MarkRefused,
    NoOwner,
    NotFound,
    Overloaded,
)
from allsource.storage.model.partition import CONTROL_STREAM
from allsource.storage.model.printable import pluralize
from allsource.storage.model.queries import marks_alone
from allsource.storage.model.stream_names.namespaces import is_near_hold
from allsource.storage.model.stream_names.prefixes import limiting_prefixes
from allsource.storage.model.times import rfc3339

_PATH = "/v1/scavenge"
_REPLICAS = "replicas"
_DESTROYED = "erasure:destroyed/"
"""With the id of a removed data directory, the mark in partition 0 by which a user says that it is gone.
That of a namespace's user ends with `within`, and counts only there."""
_REPORT_SHARE = 0.5
"""The part of a request's timeout for which a peer's report is awaited."""

Report = dict[str, Any]


class _NoReport(Exception):
    """A node has not reported. The arguments are the problem and the next step."""


class ErasureReceipts:
    """Serves `ReadReceipt`, and `ReadHiddenGroups`, which needs the same reads. `member` returns None
    until the node has joined its cluster. `describe` returns its status."""

    def __init__(
        self,
        node_id: str,
        member: Callable[[], ServingNode | None],
        scavenging: ScavengeControl,
        peers: PeerRequests,
        on_fault: OnFault,
        describe: Callable[[], dict[str, Any]],
        *,
        users: Callable[[], Users],
        uses_postgresql: bool,
    ) -> None:
        self._users = users
        self._node_id = node_id
        self._member = member
        self._scavenging = scavenging
        self._peers = peers
        self._on_fault = on_fault
        self._describe = describe
        self._unseen = UNSEEN_IN_POSTGRESQL if uses_postgresql else ()
        self._tasks: set[asyncio.Task[None]] = set()
        self._starting: dict[str, asyncio.Task[None]] = {}
        """By `within`, the task that requests the scavenge from all nodes."""
        self._refusals: dict[str, dict[str, _NoReport]] = {}
        """By `within` and node, why the last such request has failed."""

    def submit(
        self, user: User, request: ReadReceipt | ReadHiddenGroups, timeout_ms: int, reply: Reply
    ) -> None:
        """Call `reply` once, within the timeout."""
        self._keep(asyncio.create_task(self._respond(user, request, timeout_ms / 1000, reply)))

    async def close(self) -> None:
        """End the work in progress."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _keep(self, task: asyncio.Task[None]) -> asyncio.Task[None]:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _respond(
        self, user: User, request: ReadReceipt | ReadHiddenGroups, timeout_s: float, reply: Reply
    ) -> None:
        outcome: ErasureReceipt | HiddenGroups | AllsourceError
        try:
            async with asyncio.timeout(timeout_s):
                reads = GroupReads(self._ask, self._serving().placement.reconciler.map.partitions)
                if isinstance(request, ReadReceipt):
                    outcome = await self._issue(reads, user, request, timeout_s)
                else:
                    outcome = await hidden_groups(reads, user, self._users())
        except TimeoutError:
            outcome = Overloaded("the response was not ready within the timeout; ask again, or allow more")
        except AllsourceError as error:
            outcome = error
        except Exception as error:
            outcome = self._on_fault(error)
        reply(outcome)

    async def _issue(
        self, reads: GroupReads, user: User, request: ReadReceipt, timeout_s: float
    ) -> ErasureReceipt:
        covered = ReceiptId.parse(request.receipt_id) if request.receipt_id else None
        scope, barrier_us = _asked_scope(user, request.prefixes, self._users()), 0
        if scope is not None and covered is None and await self._are_all_upgraded(timeout_s):
            covered = await new_receipt(reads, scope, self._ask)
        if covered is not None and covered.alias:
            stored = await stored_receipt(reads, covered)
            if scope is not None and not scope.includes(stored.scope):
                problem = (
                    f"receipt {covered} covers streams outside this user's namespaces or the given prefixes"
                )
                raise AccessDenied(f"{problem}; ask for a new one", role="delete")
            covered, scope, barrier_us = stored
        receipt = await issue(
            reads,
            covered,
            request.destroyed,
            partial(self._files, user, scope, request, timeout_s),
            self._ask,
            unseen=self._unseen,
            audience=scope and audience_of(user, scope, self._users()),
        )
        return receipt._replace(barrier_us=barrier_us)

    async def _are_all_upgraded(self, timeout_s: float) -> bool:
        """A client may ask any node about a receipt, and one of 0.13 knows no alias."""
        nodes = [member.id for member in self._serving().placement.reconciler.map.members]
        wait_s = _REPORT_SHARE * timeout_s / 2
        reports = await asyncio.gather(*[self._report(node, "", wait_s) for node in nodes])
        return all(isinstance(report, _NoReport) or "release" in report for report in reports)

    def _serving(self) -> ServingNode:
        if (member := self._member()) is None:
            raise NoOwner("this node has not joined its cluster yet")
        return member

    async def _ask(self, request: Request, kind: type[Any] = object) -> Any:
        return await call(self._serving().requests.service.submit, request, kind)

    async def _files(
        self,
        user: User,
        scope: ErasureScope | None,
        request: ReadReceipt,
        timeout_s: float,
        covered: ReceiptId,
    ) -> list[DataCopy]:
        within = scope.key if scope else ""
        now = self._serving().placement.reconciler.map
        with suppress(NotFound):
            now = map_in(await self._ask(NEWEST))
        await self._record_destroyed(now, list(filterfalse(is_confirmation, request.destroyed)), within)
        nodes = [member.id for member in now.members]
        was_starting = self._is_starting(within)  # the reports may be older than its end
        reports = await asyncio.gather(
            *[self._report(node, within, _REPORT_SHARE * timeout_s) for node in nodes]
        )
        is_needed = any(isinstance(each, dict) and each["covers"] < covered.deletions for each in reports)
        if request.starts and scope and not request.receipt_id:
            is_needed = is_needed or self._is_near_hold(scope)
        if request.starts and is_needed and not self._is_starting(within):
            self._starting[within] = self._keep(asyncio.create_task(self._start_scavenge(nodes, scope)))
        is_starting = was_starting or self._is_starting(within)
        replicas, checkpoints = list[DataCopy](), list[DataCopy]()
        for node, report in zip(nodes, reports, strict=True):
            if isinstance(report, _NoReport):
                replicas.append(DataCopy(_REPLICAS, node, *report.args))
            else:
                refusal = None if is_starting else self._refusals.get(within, {}).get(node)
                replicas.append(
                    _replicas_of(user, report, covered.deletions, refusal, is_starting=is_starting)
                )
                checkpoints += [_checkpoint(node, each, covered.deletions) for each in report["copies"]]
        removed = now.removed.items() if covered.deletions else ()
        directories = await asyncio.gather(*[self._directory(covered, within, *each) for each in removed])
        return [*replicas, *checkpoints, *directories]

    # -- the nodes

    def _is_near_hold(self, scope: ErasureScope) -> bool:
        """Whether the status warns of the scope's waiting bytes. Those of timers need a scavenge although
        no deletion does (rule 160)."""
        views = [
            each for each in self._describe()["namespaces"] if any(map(scope.covers, each["prefixes"]))
        ]
        return any(is_near_hold(each["waiting_bytes"], each["quota_bytes"]) for each in views)

    def _is_starting(self, within: str) -> bool:
        return within in self._starting and not self._starting[within].done()

    async def _start_scavenge(self, nodes: Sequence[str], scope: ErasureScope | None) -> None:
        """Send the two requests of a scavenge that confirms erasures (rule 143). A node that is down leads
        no partition, so it has nothing to prepare."""
        within = scope.key if scope else ""
        refusals = self._refusals[within] = {}
        # A node finds a user's scope by its key, and one of 0.13 accepts no other.
        named: Report = {}
        if scope is not None and all(user.erasure_scope != scope for user in self._users()):
            named["scope"] = {"streams": scope.streams, "prefixes": scope.prefixes}

        async def start(node: str, body: Report) -> int:
            try:
                return int((await self._send(node, within, body | named)).get("prepared", 0))
            except _NoReport as refusal:
                refusals[node] = refusal
                return 0

        with suppress(AllsourceError):  # this node is stopping
            running = [node for node in nodes if self._is_up(node)]
            if prepared := min(await asyncio.gather(*[start(node, {}) for node in running])):
                await asyncio.gather(*[start(node, {"covers": prepared}) for node in running])

    def _is_up(self, node: str) -> bool:
        return node == self._node_id or self._peers.is_up(node)

    async def _report(self, node: str, within: str, timeout_s: float) -> Report | _NoReport:
        try:
            async with asyncio.timeout(timeout_s):
                report = await self._send(node, within, None)
        except TimeoutError:
            return _NoReport("it does not respond", START)
        except _NoReport as failure:
            return failure
        return report if "covers" in report else _NoReport("its release gives no receipts", "upgrade it")

    async def _send(self, node: str, within: str, body: Report | None) -> Report:
        """A node's scavenge report. With a body, the node first starts a scavenge."""
        path = f"{_PATH}?within={within}" if within and body is None else _PATH
        body = {**body, "within": within} if within and body is not None else body
        if node == self._node_id:
            if body and "scope" in body:
                body["scope"] = ErasureScope((), **body["scope"])
            try:
                return await (
                    self._scavenging.report(within) if body is None else self._scavenging.start(**body)
                )
            except AllsourceError as error:
                raise _NoReport(error.message, _solve(node)) from None

        async def is_up() -> bool:
            return self._is_up(node)

        method, content = ("GET", b"") if body is None else ("POST", msgspec.json.encode(body))
        try:
            sending = self._peers.send(node, method, path, content, {"Content-Type": "application/json"})
            if (sent := await while_alive(sending, is_up)) is None:
                raise self._silence_of(node)
            report = msgspec.json.decode(sent[1], type=Report)
        except (aiohttp.ClientError, OSError, msgspec.DecodeError) as error:
            raise _NoReport(why_no_response(error), _start_or_remove(node)) from None
        if not sent[0].ok:
            raise _NoReport(str(report.get("message", sent[0].reason)), _solve(node))
        return report

    def _silence_of(self, node: str) -> _NoReport:
        """A node that is down for its peers may run, and then starting it is no remedy."""
        for each in self._describe()["nodes"]:
            if each["id"] == node and (each["empty_disk"] or each["disk_hangs"]):
                return _NoReport(why_silent(each), _solve(node))
        return _NoReport("it is down or unreachable", _start_or_remove(node))

    # -- removed and replaced data directories

    async def _record_destroyed(self, now: ClusterMap, directories: Sequence[str], within: str) -> None:
        if unknown := set(directories) - now.removed.keys():
            raise InvalidRequest(f"{min(unknown)!r} is not the id of a data directory that was removed")
        for directory in directories:
            with suppress(MarkRefused):  # it is recorded already
                await self._ask(
                    marks_alone(0, [Mark(_DESTROYED + directory + within, 1, 0)], now.partitions)
                )

    async def _directory(self, covered: ReceiptId, within: str, directory: str, version: int) -> DataCopy:
        """A data directory that this version of the cluster map has removed."""
        for suffix in {"", within}:
            if (await self._ask(ReadMark(0, _DESTROYED + directory + suffix))).position:
                return DataCopy("directory", directory)
        page: StreamPage = await self._ask(ReadStream(CONTROL_STREAM, version, 2, forward=False))
        events = page.events()
        members = [member for event in events for member in ClusterMap.decode(event.data).members]
        owner = next((f"node {each.id}" for each in members if each.replica_id == directory), "a node")
        when = f" at {rfc3339(events[0].timestamp_us)}" if events else ""
        return DataCopy(
            "directory",
            directory,
            f"the cluster removed or replaced this data directory of {owner}{when}. Its file FORMAT has"
            " this replica_id",
            f"delete it or destroy its disk, and run `allsource receipt {covered} --destroyed {directory}`",
        )


def _asked_scope(user: User, prefixes: tuple[str, ...], users: Users) -> ErasureScope | None:
    """That of these prefixes, or else the user's. None for the whole store."""
    if not prefixes:
        streams = user.rights.delete_streams
        if user.erasure_scope or user.is_superuser or streams.covers_all() or not users.namespaces:
            return user.erasure_scope
        return ErasureScope((), tuple(sorted(streams.whole)), streams.beginnings)  # it spares the teams
    prefixes = limiting_prefixes(prefixes)
    if not user.is_superuser:
        for prefix in filterfalse(user.rights.delete_streams.covers_all, prefixes):
            raise denied(user, MissingGrant("delete", "all streams that begin with", prefix))
    owned = [
        each for each in users.namespaces if all(one.startswith(prefixes) for one in each.stream_prefixes)
    ]
    return ErasureScope(tuple(sorted(each.name for each in owned)), (), prefixes)


def _solve(node: str) -> str:
    return f"solve that; `allsource status` and the log of {node} say more"


def _start_or_remove(node: str) -> str:
    return f"start it. If it will not return, run `allsource cluster remove {node} --dead`"


def _replicas_of(
    user: User, report: Report, deletions: int, refusal: _NoReport | None, *, is_starting: bool
) -> DataCopy:
    """What a node's report says about its own store."""
    node = report["node"]
    if report["covers"] >= deletions:
        return DataCopy(_REPLICAS, node)
    if is_starting or report["finished"] < report["requested"]:
        state = "starting" if report["state"] == "idle" else report["state"]
        pending = f", {pluralize(report['pending_deletions'], 'deletion')} pending"  # in all namespaces
        return DataCopy(_REPLICAS, node, state if user.erasure_scope else state + pending)
    if refusal is not None:
        return DataCopy(_REPLICAS, node, *refusal.args)
    if report["problems"]:
        return DataCopy(_REPLICAS, node, "; ".join(report["problems"]), _solve(node))
    if total := report["erased_timers"]:  # the user may not have the right to see their streams
        may_read = user.is_superuser or user.rights.read_streams.covers_all()
        may_read = may_read or bool(user.erasure_scope and user.reads_erasure_scope)
        names = ", ".join(report.get("first_erased_timers", ()) if may_read else ())
        return with_erased_timers(_REPLICAS, node, total, names or f"the log of {node} has their names")
    return not_scavenged(_REPLICAS, node)


def _checkpoint(node: str, copy: Report, deletions: int) -> DataCopy:
    name = f"{node}:{copy['path']}"
    if copy["covers"] >= deletions:
        return DataCopy("checkpoint", name)
    if not copy["name"]:
        return DataCopy("checkpoint", name, "it is not a complete checkpoint", "delete it")
    step = f"run `allsource checkpoint remove {copy['name']} --on {node}`"
    return DataCopy("checkpoint", name, "it was taken before a scavenge had confirmed the erasure", step)
