"""A minimal model of the node's request handling: it decides appends and responds to them.

The core replicates whatever it is given. The node's batcher (`node/requests/write/batcher.py`) ensures that
an append matches its expected version, is not stored twice, and gets one correct response. This module is
an independent implementation of it. It gathers the appends of a loop iteration, decides each after the
earlier ones (`draft`), and proposes them as one entry. It keeps each response under (partition, term,
index) and its number in the entry, until the entry is committed or leadership is lost (rule 6). A rejection
waits for a read barrier, so that a deposed leader never returns one.
"""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple, Protocol

from allsource.cluster.consensus.messages import ReadResult, Role, RoleChange
from allsource.storage.model.entry import Entry, Place
from tests.simulation.disk import IndexedEvent, ids_of, parts_of
from tests.simulation.draft import PendingLog, Refused, stored_as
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

if TYPE_CHECKING:
    from tests.simulation.node import SimNode


class Redirect(NamedTuple):
    """This attempt definitely had no effect. `owner` is the node to try next."""

    owner: str | None


class Lost(NamedTuple):
    """The outcome of this attempt is unknown."""


class IdsInUse(NamedTuple):
    """Event ids of the append are stored with other content."""


class ReadOutcome(NamedTuple):
    """What a read returned: event ids in order, with their numbers; or a mark: `(generation, position)`."""

    ids: tuple[bytes | None, ...] = ()
    numbers: tuple[int, ...] = ()
    mark: tuple[int, int] = (0, 0)
    blank: tuple[int, ...] = ()
    gone: str = ""


Answer = Placed | Conflict | MarkNotMoved | Denied | IdsInUse | Redirect | Lost | ReadOutcome


Reply = Callable[[Answer], None]


class _Pending(NamedTuple):
    """An append that waits to be committed: `term` is that of the leadership."""

    term: int
    place: Place
    reply: Reply


class _Rejection(NamedTuple):
    conflict: Conflict | MarkNotMoved
    reply: Reply


class _Read(NamedTuple):
    stream: str
    reply: Reply


class RequestHandler(Protocol):
    """The request handler of a simulated node. Clients and the node's loop call it."""

    def append(self, operation: AppendOperation, reply: Reply) -> None:
        """Take one attempt to append; `reply` is called once, sooner or later."""

    def read(self, operation: ReadOperation, reply: Reply) -> None:
        """Take a read of a stream or a partition, of any kind."""

    def leaving(self) -> None:
        """The process is shutting down: it transfers its leaderships and accepts no new requests."""

    def propose_queued(self) -> bool:
        """Start a loop iteration. Returns True if work remains for another one."""
        return False

    def hear(self, sender: str, wired: ServiceMessage) -> None:
        """Receive a message from another node's request handler."""

    def peer_lost(self, peer: str) -> None:
        """A connection with a peer broke."""

    def written(self) -> None:
        """What was proposed is on the disk now."""

    def role_changed(self, change: RoleChange) -> None:
        """A group's role, term or leader changed."""

    def committed(self, partition: int, commit: int) -> None:
        """Everything up to `commit` is committed."""

    def read_confirmed(self, result: ReadResult) -> None:
        """A read barrier ended."""

    def hosts(self, partition: int) -> None:
        """The node starts hosting a partition."""

    def hosts_no_more(self, partition: int) -> None:
        """The node stops hosting a partition."""

    def process_died(self) -> None:
        """All connections of clients end."""

    def waiting(self) -> int:
        """How many requests are pending."""
        return 0


class Service(RequestHandler):
    """The model implementation of `RequestHandler`."""

    drafts: type[PendingLog] = PendingLog

    def __init__(self, node: SimNode) -> None:
        self._node = node
        self._pending: dict[int, list[_Pending]] = {}
        """By partition, in order of arrival."""
        self._drafts: dict[int, PendingLog] = {}
        self._queue: list[tuple[AppendOperation, Reply]] = []
        """Appends of this loop iteration."""
        self._refused: list[tuple[int, int, _Rejection]] = []
        """The rejections of this loop iteration: partition, the index that it depends on, rejection."""
        self._contexts: list[Reply] = []
        self._open_reads: dict[int, tuple[_Rejection | _Read, object]] = {}
        """By ticket, with the group that was asked."""
        self._applied: dict[int, int] = {}
        """Committed, and on the disk where reads see it."""
        self._behind: dict[int, list[tuple[ReadOperation, Reply]]] = {}
        """Token reads that wait for their entry."""
        self._next_context = 0
        for partition in node.hosted:
            self.hosts(partition)

    def hosts(self, partition: int) -> None:
        """The node starts hosting a partition."""
        self._pending[partition] = []
        self._drafts[partition] = self.drafts(self._node.disk.index[partition])
        self._applied[partition] = self._node.disk.load(partition).hard.commit
        self._behind[partition] = []

    def hosts_no_more(self, partition: int) -> None:
        """The node stops hosting a partition."""
        for pending in self._pending.pop(partition):
            pending.reply(Lost())
        del self._drafts[partition], self._applied[partition]
        for _, reply in self._behind.pop(partition):
            reply(Redirect(None))

    # -- requests

    def append(self, operation: AppendOperation, reply: Reply) -> None:
        """Take one attempt to append; `reply` is called once, sooner or later."""
        core, partition = self._node.core, operation.partition
        if partition not in self._pending or not core.is_leader(partition):
            reply(Redirect(core.leader_of(partition)))
        else:
            self._queue.append((operation, reply))

    def propose_queued(self) -> bool:
        """Decide and propose the appends that arrived since the last loop iteration."""
        queue, self._queue = self._queue, []
        for operation, reply in queue:
            self._take(operation, reply)
        for partition, draft in self._drafts.items():
            self._propose(partition, draft)
        refused, self._refused = self._refused, []
        for partition, index, rejection in refused:  # after the entries they may depend on
            self._after_barrier(partition, index, rejection)
        return False

    def _take(self, operation: AppendOperation, reply: Reply) -> None:
        core, partition = self._node.core, operation.partition
        draft = self._drafts[partition]
        if not core.is_leader(partition):
            reply(Redirect(core.leader_of(partition)))
            return
        if len(draft.group) == self._node.plan.group_max:
            self._propose(partition, draft)
        may_propose = core.can_propose(partition)
        place = Place(core.next_index(partition), len(draft.group))
        decided = draft.decide(operation, place.index)
        if isinstance(decided, Place):
            self._answer_again(operation, decided, reply)
        elif isinstance(decided, Refused):
            self._refused.append((partition, decided.index, _Rejection(decided.conflict, reply)))
        elif may_propose:
            self._pending[partition].append(_Pending(core.term_of(partition), place, reply))
        else:
            draft.take_back()
            reply(Redirect(None))

    def _propose(self, partition: int, draft: PendingLog) -> None:
        if draft.group:
            self._node.core.propose(partition, draft.group, self._node.clock())
            draft.group = []

    def read(self, operation: ReadOperation, reply: Reply) -> None:
        """Take a read of a stream or a partition, of any kind."""
        core, partition, stream = self._node.core, operation.partition, operation.stream
        if operation.kind != LINEARIZABLE and partition in self._applied:
            if operation.token <= self._applied[partition]:
                reply(self._seen(partition, stream, self._applied[partition]))
            else:
                self._behind[partition].append((operation, reply))
            return
        if partition not in self._pending or not core.is_leader(partition):
            reply(Redirect(core.leader_of(partition)))
            return
        self._after_barrier(partition, 0, _Read(stream, reply))

    def _answer_again(self, operation: AppendOperation, place: Place, reply: Reply) -> None:
        """Answer a retry: its append is in the log, perhaps of an older term, perhaps uncommitted."""
        partition = operation.partition
        reply = self._only_if_same(operation, place, reply)
        if place.index <= self._node.core.commit_index(partition):
            reply(self._placed(partition, place))
        else:
            leading = self._node.leading.get(partition, 0)
            self._pending[partition].append(_Pending(leading, place, reply))

    def _only_if_same(self, operation: AppendOperation, place: Place, reply: Reply) -> Reply:
        """An identical retry gets the original response. Different content under a used id does not."""

        def look(answer: Answer) -> None:
            if isinstance(answer, Placed) and operation.intents:
                stored = ids_of(self._entry(operation.partition, place.index), place.ordinal)
                if stored != [(intent.stream, intent.ids) for intent in operation.intents]:
                    answer = IdsInUse()
            elif isinstance(answer, Placed):  # known by its marks, which an append of events may have moved
                answer = answer._replace(first_versions=())
            reply(answer)

        return look

    def _after_barrier(self, partition: int, index: int, waiting: _Rejection | _Read) -> None:
        self._next_context += 1
        self._open_reads[self._next_context] = waiting, self._node.core.groups.get(partition)
        self._node.core.read(partition, self._next_context, index, self._node.clock())

    def _entry(self, partition: int, index: int) -> Entry:
        entry = self._node.disk.view[partition].at(index)
        assert entry is not None
        return entry

    def _placed(self, partition: int, place: Place) -> Placed:
        """The response to the append at that place."""
        entry = self._entry(partition, place.index)
        position, parts = stored_as(entry, place.ordinal)
        return Placed(entry.index, entry.term, position, tuple([part.first_version for part in parts]))

    # -- what the core tells

    def written(self) -> None:
        """What was proposed is on the disk now, and so in its indexes."""
        for draft in self._drafts.values():
            draft.written()

    def role_changed(self, change: RoleChange) -> None:
        """Appends that wait on a lost leadership end with an unknown outcome (rule 6)."""
        pending = self._pending[change.partition]
        leading = change.term if change.role == Role.LEADER else None
        self._pending[change.partition] = [waiting for waiting in pending if waiting.term == leading]
        for waiting in pending:
            if waiting.term != leading:
                waiting.reply(Lost())

    def committed(self, partition: int, commit: int) -> None:
        """Respond to every append up to `commit`."""
        self._applied[partition] = commit
        behind = self._behind[partition]
        if behind:
            self._behind[partition] = [item for item in behind if item[0].token > commit]
            for operation, reply in behind:
                if operation.token <= commit:
                    reply(self._seen(partition, operation.stream, commit))
        pending = self._pending[partition]
        if not pending:
            return
        self._pending[partition] = [waiting for waiting in pending if waiting.place.index > commit]
        for waiting in pending:
            if waiting.place.index <= commit:
                waiting.reply(self._placed(partition, waiting.place))

    def read_confirmed(self, result: ReadResult) -> None:
        """Serve or reject a read, or return a rejection that waited for this barrier."""
        assert isinstance(result.context, int)
        waiting, asked = self._open_reads.pop(result.context)
        # The replica may have been replaced in the same loop iteration (as in `Reads.serve_next`).
        if not result.ok or self._node.core.groups.get(result.partition) is not asked:
            waiting.reply(Redirect(None))
        elif isinstance(waiting, _Rejection):
            waiting.reply(waiting.conflict)
        else:
            if result.index > self._node.core.commit_index(result.partition):
                raise Violation(
                    "reads see what is committed",
                    f"{self._node.name} reads {result.partition} up to {result.index}",
                )
            waiting.reply(self._seen(result.partition, waiting.stream, result.index))

    def _seen(self, partition: int, stream: str, commit: int) -> ReadOutcome:
        index = self._node.disk.index[partition]
        if stream == WHOLE_PARTITION:
            return _events(_in_order(self._node.disk.view[partition].entries[:commit]))
        if stream.startswith(A_MARK):
            mark = index.mark(stream.removeprefix(A_MARK), commit)
            return ReadOutcome(mark=(mark.generation, mark.position) if mark is not None else (0, 0))
        if stream.startswith(A_TAG):
            return _events(index.tagged_up_to(stream[1:-1], commit))
        return _events(index.events_up_to(stream, commit))

    def process_died(self) -> None:
        """All connections of clients end."""
        for _, reply in self._queue:
            reply(Lost())
        for pending in self._pending.values():
            for one in pending:
                one.reply(Lost())
        for waiting, _ in self._open_reads.values():
            waiting.reply(Lost())
        for behind in self._behind.values():
            for _, reply in behind:
                reply(Lost())

    def waiting(self) -> int:
        """How many requests are pending."""
        return len(self._queue) + len(self._open_reads) + sum(map(len, self._pending.values()))


def _in_order(entries: Sequence[Entry]) -> list[IndexedEvent]:
    """All events of these entries."""
    return [
        IndexedEvent(entry.index, id_, part.first_tag_number and part.first_tag_number + n)
        for entry in entries
        for part, ids in parts_of(entry)
        for n, id_ in enumerate(ids)
    ]


def _events(held: Sequence[IndexedEvent]) -> ReadOutcome:
    return ReadOutcome(tuple([event.id for event in held]), tuple([event.number for event in held]))
