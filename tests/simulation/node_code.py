"""Runs the real request code of `node/` in the simulation: routing, batching, appends, responses and reads.

The real `Service`, `Batcher` and `Reads` run in virtual time over the simulated core and disk. Clients send
requests to any node. A request that cannot be served locally is forwarded over the simulated network,
encoded as on the wire, and is parked, withdrawn and retried as in a real process. The usual checkers verify
the results. Only a few parts are simulated: the loop iteration (in `SimNode`), the disk's indexes, timers,
and the links to the peers.
"""

from collections.abc import Callable
from itertools import count
from typing import TYPE_CHECKING

from allsource.cluster.budgets.time_slices import Scheduler, TimeSlices
from allsource.cluster.consensus.messages import ReadResult, RoleChange
from allsource.cluster.consumer_groups.host import GroupHost
from allsource.cluster.membership.router import RequestRouter
from allsource.cluster.protocol.codec import (
    decode_requests,
    decode_results,
    encode_request,
    encode_result,
)
from allsource.cluster.protocol.kinds import Kind
from allsource.cluster.protocol.payload import batch_prefix, unpack
from allsource.cluster.protocol.requests import (
    AppendPart,
    AppendRequest,
    AppendResult,
    MarkState,
    PartitionPage,
    ReadMark,
    ReadPartition,
    ReadStream,
    ReadTag,
    Request,
    Result,
    StreamPage,
    TagPage,
    make_token,
)
from allsource.node.observe.instruments import Instruments
from allsource.node.observe.metrics import LockFreeMetrics
from allsource.node.requests.context import RequestSource
from allsource.node.requests.queue import LockFreeEventQueue
from allsource.node.requests.read.reads import Reads
from allsource.node.requests.routing.forwarding import Forwarding
from allsource.node.requests.routing.wait_queue import WaitQueue
from allsource.node.requests.service import NodeInfo
from allsource.node.requests.service import Service as NodeService
from allsource.node.requests.write.batcher import Batcher
from allsource.node.requests.write.policy import AppendPolicy
from allsource.node.requests.write.run_clock import RunClock
from allsource.storage.model.appends.append import deletion_request
from allsource.storage.model.errors import (
    AllsourceError,
    EventIdConflict,
    InvalidRequest,
    MarkRefused,
    NoOwner,
    NotFound,
    OutcomeUnknown,
    StreamDeleted,
    TooLarge,
    WrongExpectedTag,
    WrongExpectedVersion,
)
from allsource.storage.model.expected import parse_expected
from allsource.storage.reading.answers import Pages
from allsource.storage.reading.entries import RecentEntries
from tests.simulation.disk import chunks_of
from tests.simulation.evidence import name_of_tag
from tests.simulation.history import (
    A_MARK,
    A_TAG,
    LINEARIZABLE,
    WHOLE_PARTITION,
    AppendOperation,
    Conflict,
    Denied,
    MarkNotMoved,
    Placed,
    ReadOperation,
)
from tests.simulation.invariants import Violation
from tests.simulation.network import ServiceMessage
from tests.simulation.node_log import NodeLog
from tests.simulation.service import Answer, IdsInUse, Lost, ReadOutcome, Redirect, Reply, RequestHandler
from tests.simulation.shell import Loop
from tests.support.upgrade_gate import AllUpgraded

if TYPE_CHECKING:
    from tests.simulation.node import SimNode

QUEUE_CAPACITY = 64
WAITING_MAX = 16


class NodeCode(RequestHandler):
    """The real request code of one process."""

    def __init__(self, node: SimNode) -> None:
        self._node = node
        self._links = _Links(node)
        assert node.driver is not None
        self._shell = node.driver
        self._waiting: dict[int, Callable[[], None]] = {}
        """Callbacks that notify the pending requests if the process dies."""
        self._asked = 0
        self.on_death: Callable[[], None] = lambda: None
        log, limits = NodeLog(node), node.plan.limits_of(node.number)
        entries = RecentEntries(log)
        instruments = Instruments(LockFreeMetrics(clock=lambda: node.clock() / 1e6))
        shell = self._shell
        router = RequestRouter(
            node.core.registry,
            node.name,
            leads=shell.replica.is_leader,
            hosts=shell.replica.hosts,
            hands_over=shell.replica.is_handing_over,
        )
        wait_queue = WaitQueue(node.core.leader_of, instruments, WAITING_MAX)
        self._batcher = Batcher(
            shell,
            log,
            entries,
            LockFreeEventQueue(QUEUE_CAPACITY),
            AppendPolicy(limits, AllUpgraded(), control=-1, tag_bytes_of=lambda user: None),
            RunClock(
                node.clock,
                self._wall_us if node.plan.load.deletions or node.plan.wall_errors_us else node.clock,
            ),
            instruments,
            retry=wait_queue.retry,
            scheduler=Scheduler(),
        )
        pages, loop = Pages(log, entries, limits), Loop(node)
        reads = Reads(
            shell,
            pages,
            GroupHost(pages, node.plan.partitions, node.core.term_of, node.clock, node.core.leading_since),
            instruments,
            retry=wait_queue.retry,
            now_us=node.clock,
            # Virtual time stops within a loop iteration, so each clock read counts as a microsecond.
            scheduler=TimeSlices(loop.call_soon, count().__next__, node.plan.reads_in_turn),
        )
        self._real = NodeService(
            router,
            self._batcher,
            reads,
            Forwarding(self._links, router, instruments, node.clock, wait_queue.retry),
            wait_queue,
            loop=loop,  # type: ignore[arg-type]  # it asks a loop for timers alone
            now_us=node.clock,
            partition_count=node.plan.partitions,
            info=NodeInfo(describe=dict, earliest_us=lambda: 0),
            instruments=instruments,
            scheduler=Scheduler(),
            upgrades=AllUpgraded(),
            in_flight_max=limits.queue_capacity,
            held_bytes_max=limits.held_bytes_max,
        )
        self.submit_system = self._real.submit
        """For the node's own requests."""

    def _wall_us(self) -> int:
        """Roughly synchronized wall clocks, which the deduplication window and ordered reading need."""
        node, errors_us = self._node, self._node.plan.wall_errors_us
        return node.world.now + (errors_us[node.number] if errors_us else 1000 * node.number)

    # -- requests

    def append(self, operation: AppendOperation, reply: Reply) -> None:
        parts = tuple(AppendPart(i.stream, i.expected, chunks_of(i.ids)) for i in operation.intents)
        partition = -1 if parts else operation.partition
        request = AppendRequest(parts, operation.expected_tag, operation.marks, partition)
        if operation.deletion is not None:
            (event_id,) = operation.intents[0].ids
            request = deletion_request(operation.deletion, event_id, self._node.plan.partitions)
        committed = len(self._node.invariants.canonical[operation.partition].entries)

        def translate(result: Result | AllsourceError) -> Answer:
            if isinstance(result, TooLarge) and len(self._node.plan.limits) > 1:
                return self._too_large(operation, committed)
            return self._appended(operation, result)

        self._ask(request, reply, translate)

    def _too_large(self, operation: AppendOperation, committed: int) -> Answer:
        """Another node may accept the append. `committed` is the end of the log when it was submitted."""
        invariants, first_id = self._node.invariants, operation.intents[0].ids[0]
        invariants.counts["appends over a limit"] += 1
        for entry in invariants.canonical[operation.partition].entries[:committed]:
            if any(part.first_id == first_id for append in entry.appends for part in append.parts):
                raise Violation("no limit for what is stored", f"{operation} is in entry {entry.index}")
        return Redirect(None)

    def read(self, operation: ReadOperation, reply: Reply) -> None:
        token = make_token(operation.partition, operation.token) if operation.token else ""
        local = operation.kind != LINEARIZABLE
        request: Request
        if operation.stream == WHOLE_PARTITION:
            request = ReadPartition(operation.partition, limit=1_000_000, local=local, token=token)
        elif operation.stream.startswith(A_MARK):
            name = operation.stream.removeprefix(A_MARK)
            request = ReadMark(operation.partition, name, local=local, token=token)
        elif operation.stream.startswith(A_TAG):
            request = ReadTag(operation.stream[1:-1], limit=1_000_000, local=local, token=token)
        else:
            request = ReadStream(operation.stream, 1, limit=1_000_000, local=local, token=token)
        self._ask(request, reply, lambda result: _seen(result, self._node))

    def submit(
        self,
        request: Request,
        timeout_ms: int,
        source: RequestSource | None,
        reply: Callable[[Result | AllsourceError | None], None],
    ) -> None:
        """Accept a client request. `reply` is called with None if the process dies."""
        self._submit(request, reply, lambda: reply(None), timeout_ms, source)

    def keeps(self, partition: int) -> bool:
        """Whether reads of the partition are served here."""
        return self._shell.replica.hosts(partition)

    def left(self, source: RequestSource) -> None:
        """The caller has disconnected."""
        self._real.on_drain(source)

    def _ask(
        self, request: Request, reply: Reply, translate: Callable[[Result | AllsourceError], Answer]
    ) -> None:
        timeout_ms = max(1, self._node.plan.load.timeout_us // 1000)
        self._submit(
            request, lambda result: reply(translate(result)), lambda: reply(Lost()), timeout_ms, None
        )

    def _submit(
        self,
        request: Request,
        reply: Callable[[Result | AllsourceError], None],
        lost: Callable[[], None],
        timeout_ms: int,
        source: RequestSource | None,
    ) -> None:
        self._asked += 1
        number = self._asked
        self._waiting[number] = lost

        def answered(result: Result | AllsourceError) -> None:
            with self._node.invariants.remembering():  # an error in a listener must not propagate (rule 31)
                if self._waiting.pop(number, None) is None:
                    raise Violation("one answer for each request", f"{request} is answered again: {result}")
                reply(result)

        self._real.submit(request, timeout_ms=timeout_ms, forwarded=False, reply=answered, source=source)

    def _appended(self, operation: AppendOperation, result: Result | AllsourceError) -> Answer:
        if isinstance(result, StreamDeleted):
            return Denied(result.details["stream"], result.code)
        if operation.deletion is not None and isinstance(result, NotFound | InvalidRequest):
            return Denied(operation.deletion.stream, result.code)
        if isinstance(result, AllsourceError):
            return _failed(result)
        assert isinstance(result, AppendResult)
        canonical = self._node.invariants.canonical[result.partition].entries
        if result.index > len(canonical):
            raise Violation("acknowledged is committed", f"{self._node.name} acknowledges {result}")
        counts = {a.stream: a.last_version - a.first_version + 1 for a in result.streams}
        wanted = {intent.stream: len(intent.ids) for intent in operation.intents}
        count = result.last_position - result.first_position + 1
        if counts != wanted or count != sum(wanted.values()) or len(result.streams) != len(wanted):
            self._node.invariants.remember("an answer is for its own append", f"{operation}: {result}")
            return Lost()
        first = {appended.stream: appended.first_version for appended in result.streams}
        if result.duplicate:
            self._node.invariants.count_retry(result.partition, list(first.items()))
        return Placed(
            result.index,
            canonical[result.index - 1].term,
            result.first_position,
            tuple(first[intent.stream] for intent in operation.intents),
        )

    # -- between nodes

    def hear(self, sender: str, wired: ServiceMessage) -> None:
        frame = unpack(wired.payload)
        if frame[0] == Kind.RESULTS:
            for number, result in decode_results(frame):
                self._links.answered(number, result)
            return
        for number, timeout_ms, request in decode_requests(frame):
            if isinstance(request, InvalidRequest):
                raise Violation("nodes understand each other", f"{sender} sent {request.message}")
            self._real.submit(
                request,
                timeout_ms=timeout_ms,
                forwarded=True,
                reply=lambda result, number=number: self._links.send_back(sender, number, result),
            )

    def peer_lost(self, peer: str) -> None:
        self._links.lost(peer)

    # -- from the shell

    def leaving(self) -> None:
        self._real.stop_accepting()

    def propose_queued(self) -> bool:
        return self._batcher.propose_queued()

    def role_changed(self, change: RoleChange) -> None:
        self._real.role_changed(change)

    def committed(self, partition: int, commit: int) -> None:
        self._real.committed(partition, commit)

    def read_confirmed(self, result: ReadResult) -> None:
        self._real.reads_ended([result])

    def hosts_no_more(self, partition: int) -> None:
        self._real.damaged(partition)

    def process_died(self) -> None:
        self.on_death()
        waiting, self._waiting = self._waiting, {}
        for lost in waiting.values():
            lost()

    def waiting(self) -> int:
        """Excludes long polls: a peer that holds one is not told that the caller has disconnected."""
        return sum([not context.waits for context in self._real._deadlines.contexts()])


def handler_of(node: SimNode) -> NodeCode:
    """The entry point for client requests on a node that runs the real code."""
    assert isinstance(node.service, NodeCode)
    return node.service


def _failed(error: AllsourceError) -> Answer:
    if isinstance(error, WrongExpectedVersion):
        details = error.details
        return Conflict(details["stream"], parse_expected(details["expected"]), details["actual"])
    if isinstance(error, WrongExpectedTag):
        details = error.details
        return Conflict(name_of_tag(details["tag"]), details["expected"], details["actual"])
    if isinstance(error, MarkRefused):
        return MarkNotMoved(**error.details)
    if isinstance(error, EventIdConflict):
        return IdsInUse()
    if isinstance(error, InvalidRequest):
        raise Violation("no refusal without cause", f"{error.code}: {error.message}")
    return Redirect(None) if error.definite else Lost()


def _seen(result: Result | AllsourceError, node: SimNode) -> Answer:
    if isinstance(result, NotFound | StreamDeleted):
        return ReadOutcome(gone=result.code if node.plan.load.deletions else "")
    if isinstance(result, AllsourceError):
        return _failed(result)
    if isinstance(result, MarkState):
        return ReadOutcome(mark=(result.generation, result.position))
    assert isinstance(result, PartitionPage | StreamPage | TagPage)
    found = result.events()
    if isinstance(result, PartitionPage):
        last, numbers = result.last_position, [event.position for event in found]
    elif isinstance(result, TagPage):
        last, numbers = result.last_number, [event.tag_number for event in found]
    else:
        last, numbers = result.current_version, [event.version for event in found]
    by_number = dict(zip(numbers, found, strict=True))
    if (
        numbers != [number for number in range(1, last + 1) if number in by_number]
        or len(found) + result.deleted != last
        or (result.next_from and not isinstance(result, PartitionPage))
    ):
        node.invariants.remember("a page is whole", f"{numbers} and {result.deleted} deleted of {last}")
    events = [by_number.get(number) for number in range(1, last + 1)]
    return ReadOutcome(
        tuple([event.id if event else None for event in events]),
        tuple([event.tag_number if event else 0 for event in events]),
        blank=tuple([number for number, event in by_number.items() if event.erased]),
    )


class _Links:
    """Implements `Peers`: requests to other nodes, and their outcome when a connection breaks."""

    def __init__(self, node: SimNode) -> None:
        self._node = node
        self._calls: dict[int, tuple[str, Callable[[Result | AllsourceError], None]]] = {}
        self._number = node.incarnation << 32

    def request(
        self, peer: str, request: Request, timeout_ms: int, reply: Callable[[Result | AllsourceError], None]
    ) -> None:
        node = self._node
        if not node.core.reaches(peer):
            reply(NoOwner(f"no connection with {peer}"))
            return
        self._number += 1
        self._calls[self._number] = (peer, reply)
        item = encode_request(self._number, timeout_ms, request)
        self._send(peer, Kind.REQUESTS, item)

    def send_back(self, peer: str, number: int, result: Result | AllsourceError) -> None:
        self._send(peer, Kind.RESULTS, encode_result(number, result))

    def answered(self, number: int, result: Result | AllsourceError) -> None:
        """Ignores duplicate responses, and responses to an earlier process."""
        call = self._calls.pop(number, None)
        if call is not None:
            call[1](result)

    def lost(self, peer: str) -> None:
        """It is unknown whether the peer received or executed the request."""
        for number in [number for number, call in self._calls.items() if call[0] == peer]:
            self.answered(number, OutcomeUnknown(f"the connection with {peer} broke"))

    def _send(self, peer: str, kind: int, item: bytes) -> None:
        node = self._node
        node.network.send_data(node.name, peer, [ServiceMessage(batch_prefix(kind, 1) + item)])
