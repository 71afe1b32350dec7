"""`Positions`: all that a member knows about where its group's positions are stored.

The classes here are the interface, and also its implementation for a group whose positions are only its
marks. Such a handler's effects are invisible to the member, so no failed call counts as committed.
`read_models.table_positions` extends them for positions that move in the handler's transaction.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, NamedTuple

from allsource.client.consuming.claim import Claim
from allsource.client.consuming.options import Context, Handle, Options, Table
from allsource.client.consuming.outages import Database, ProbedConnections
from allsource.client.consuming.parking import Parking
from allsource.client.consuming.release import Release
from allsource.client.consuming.retry_reports import RetryReports
from allsource.client.consuming.store import Access, ConsumerStore
from allsource.common.subscriptions.subscription import OnDeleted
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import Event
from allsource.storage.model.history import Lineage
from allsource.storage.model.stream_names.group_filter import Definition


class EventCalls(NamedTuple):
    """What a member provides, so that its positions can call a read model's handler themselves."""

    handler: Callable[..., Awaitable[object]]
    call: Callable[[Callable[[Event], Awaitable[object]], Event, Context], Awaitable[None]]
    """Calls a function with an event, as the member calls a handler of single events."""
    is_releasing: Callable[[int], bool]
    in_thread: Callable[[Callable[[], None]], asyncio.Future[None]] | None
    """For a handler that blocks, runs a function in a thread."""


class Positions:
    """The positions of a group, as one run of a member uses them."""

    are_transactional = False
    """Whether they move with the handler's effects, so that the marks only report them."""
    can_span_partitions = True
    """Whether one call of the handler may have events of several partitions."""

    def __init__(self, database: Database) -> None:
        self.database = database

    def for_claim(self, release: Release, lineage: Lineage, reports: RetryReports) -> ClaimPosition:
        """The position of a partition that is about to be claimed, and has this lineage."""
        return ClaimPosition()

    def handle_with(self, handle: Handle, calls: EventCalls) -> Handle:
        """What the member calls in place of `handle`."""
        return handle

    async def may_have_committed(self, context: Context) -> bool:
        """Whether a call that has returned may have moved its position, so that it must not be repeated."""
        return False

    async def resumes_after(self, partition: int, mark: int) -> int:
        """The position after which a claim would resume, if the group's mark is at `mark`."""
        return mark

    async def check_others(self, store: ConsumerStore, holders: Sequence[tuple[int, str]]) -> None:
        """Raise `HandlerFailed` if the holder of one of these partitions keeps its positions elsewhere."""

    def close(self) -> None:
        """End the run."""

    async def rebuild(
        self,
        access: Access,
        options: Options,
        clear: Callable[[Any], Any] | None,
        on_deleted: OnDeleted | None,
        release_s: float,
    ) -> None:
        """See `Consumer.rebuild`. Members get `release_s` to finish their events in progress."""
        raise cannot_rebuild(options.group)


class ClaimPosition:
    """The position of one claim, with its parked events. The methods are in the order of their use. Those
    that are awaited can raise `PartitionLost`, `RetryAbandoned` and `HandlerFailed`."""

    table: Table | None = None
    """What `claim` must fence in addition to the marks."""
    can_replay = True
    """Whether the replay of a parked event can be recorded."""

    # -- the claim

    async def convert(self, store: ConsumerStore, partition: int) -> None:
        """Convert positions that are from before `allsource move`."""

    async def report_missing(self, partition: int, handled: int) -> None:
        """Raise unless a group at `handled` may start again, now that `table` lacks its position."""

    async def note_start(self, store: ConsumerStore, partition: int, partitions: int) -> None:
        """Note that the group starts in a partition, before that is stored."""

    async def note_behind(
        self, store: ConsumerStore, partition: int, partitions: int, known: int, marked: int
    ) -> None:
        """Note that the table is at `known`, before the group's mark moves back to there."""

    async def check_claimed(self, claim: Claim, newest: Callable[[], Awaitable[int]]) -> None:
        """Refuse a position that would skip events. `newest` reads the partition's last position."""

    async def check_suspect(self, claim: Claim, partitions: int) -> None:
        """Refuse to repeat the call during which a member has crashed, if that could double its effect."""

    async def prepare(self, access: Access, store: ConsumerStore, claim: Claim, stored: Definition) -> None:
        """Read what the later calls need. A store that can move also records what `convert` needs."""

    async def open(self, claim: Claim, parking: Parking) -> None:
        """Take over the loaded list of parked events. Call it once, before any event is handled."""
        self._parking = parking

    async def watch(self, claim: Claim) -> None:
        """Check the position beside the handler. The caller cancels it at the end of the claim."""

    def marks_beside(self, position: int) -> list[Mark]:
        """The marks that move with the group's mark, when that moves to this position."""
        return []

    # -- erasures

    async def admits(self, event: Event, store: ConsumerStore) -> bool:
        """Whether an erased event or a notice that the claim has just read goes on to the handler."""
        return True

    # -- a call of the handler

    def release_if_doubtful(self) -> bool:
        """Give up the claim if its position may have been lost, and return whether that is so."""
        return False

    async def before_call(self, context: Context) -> None:
        """Note that the handler is about to be called."""

    async def check_call(self, context: Context) -> None:
        """After any call, raise if it was not allowed to move the position."""

    async def returned(self, context: Context) -> Exception | None:
        """Note a call that has returned. The result is an error if its effect has not committed."""
        return None

    async def has_committed(self, context: Context) -> bool:
        """Whether a call that an outage has interrupted is known to have committed."""
        return False

    # -- parked events

    async def is_handled(self, event: Event) -> bool:
        """Whether the event's effects are committed, although its last attempt has raised."""
        return False

    async def park(self, event: Event, reason: str, attempts: int) -> None:
        """Park an event. One that is delivered again keeps its error."""
        if not self._parking.is_parked(event):
            await self._parking.park(event, reason, attempts)

    async def is_replayed(self, event: Event) -> bool:
        """As `is_handled`, for the replay in progress."""
        return False

    async def record_replay(self, event: Event) -> None:
        """Record that a parked event is handled."""
        await self._parking.replayed(event.stream, event.position)

    async def begin_passed(self) -> None:
        """Prepare the replay of an event that the group has passed over, and that is not parked."""

    async def end_passed(self) -> None:
        """Note that such an event is handled."""

    async def record_discard(self, stream: str, position: int) -> None:
        """Take a discarded event off the list."""
        self._parking.forget(stream, position)


def mark_positions(options: Options, probed: ProbedConnections | None = None) -> Positions:
    """The positions of a group without a table. `probed` has the probe of the handler's database."""
    if options.table is not None:
        raise InvalidRequest("create a consumer with a table through `Client.consumer`")
    return Positions(Database(None, options.group, probed))


def cannot_rebuild(group: str) -> InvalidRequest:
    """The error for a group whose positions cannot be reset together with its effects."""
    return InvalidRequest(
        f"group {group!r} has no table with the methods `rebuild` and `generation`, such as a"
        " SqliteTable or PostgresTable. Stop its consumers, delete their effects, and reset the group"
    )
