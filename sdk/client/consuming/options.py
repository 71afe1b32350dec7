"""A consumer's options, and the context that its handler receives."""

from collections.abc import Callable, Collection, Coroutine, Sequence
from typing import Any, Literal, NamedTuple, Protocol, runtime_checkable

from allsource.client.consuming.prefetch import PREFETCH_BYTES
from allsource.client.consuming.results import may_be_async
from allsource.common.subscriptions.subscription import OnDeleted, Start, check_on_deleted, check_start
from allsource.storage.model.arguments import describe_value, flag, seconds, whole_number
from allsource.storage.model.backoff import backoff_s
from allsource.storage.model.deletion.deletions import TYPES as RECORD_TYPES
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import Event
from allsource.storage.model.reads.notices import Notice, is_record
from allsource.storage.model.reads.subscriptions import Selection
from allsource.storage.model.stream_names.group_filter import GroupFilter
from allsource.storage.model.stream_names.groups import check_group, without_bookkeeping
from allsource.storage.model.stream_names.prefixes import prefix_fields

CONCURRENCY_MAX = 10_000
BATCH_MAX = 10_000


class Backoff(NamedTuple):
    """How often a failing handler is called, and the delays between: `first_s`, doubling up to `most_s`."""

    attempts: int = 5
    first_s: float = 0.1
    most_s: float = 30.0

    def wait_s(self, attempt: int) -> float:
        """The delay after this attempt, counted from 1."""
        return backoff_s(attempt, self.first_s, self.most_s)


type Poison = Literal["stop", "wait", "park"]
type OnEmptyTable = Literal["replay", "raise"]
type OnErased = Callable[[Notice, Any], Any] | Literal["keep"]


class Context(NamedTuple):
    """What a handler receives in addition to its event."""

    group: str
    partition: int
    position: int
    """The event's position; for a batch, that of its last event."""
    generation: int
    """The fencing token of the partition's claim, which is higher than that of every earlier holder."""
    attempt: int
    """Counted from 1."""

    @property
    def row(self) -> str:
        """The name of the row that a table's `advance` moves: the group's, or another for a replay."""
        return replay_row(self.group) if isinstance(self, ReplayContext) else self.group


def replay_row(group: str) -> str:
    """The `name` of the rows that record a group's replays. No group has a slash in its name."""
    return f"{group}/replay"


def start_row(group: str) -> str:
    """The `name` of the rows that record the position after which a group has started."""
    return f"{group}/start"


class ReplayContext(Context):
    """The context of a parked event that is replayed."""

    __slots__ = ()


class BatchContext(Context):
    """The context of a batch with events of several partitions. Its fields are those of the last event."""

    parts: Sequence[Context]
    """The context of each partition's last event."""


def parts_of(context: Context) -> Sequence[Context]:
    """The context of each partition of a call."""
    return context.parts if isinstance(context, BatchContext) else (context,)


class Table(Protocol):
    """The interface that a consumer needs from a table."""

    async def claim(self, group: str, partition: int, generation: int) -> int | None:
        """Fence all lower generations. Returns the stored position, or None if the group has not started.
        Raises `PartitionLost` if a higher generation has claimed the partition."""
        ...

    async def begin(self, group: str, partition: int, generation: int, position: int) -> None:
        """Store the position after which the group continues: its start after `claim` has returned None, or
        the position of a skipped or parked event. Raises `PartitionLost` if a higher generation has claimed
        the partition."""
        ...


@runtime_checkable
class ParkingTable(Protocol):
    """What a `Table` needs in addition for `poison="park"`. Its `advance` must also apply a `ReplayContext`
    to the group's replay row (`table_parking`)."""

    async def position(self, group: str, partition: int) -> int:
        """The stored position of a claimed partition."""
        ...


class TypeNames(Protocol):
    """What a handler knows about renamed event types. Such a handler has the attribute `__type_names__`,
    which `functools.wraps` copies: a function that returns this object. Unless its argument is true, it
    returns None while more types can be registered."""

    def former(self, types: Collection[str], not_types: Collection[str]) -> tuple[str, ...]:
        """The other stored names whose events can pass this filter."""
        ...

    def check(self, types: Collection[str], not_types: Collection[str], subject: str) -> None:
        """Raise `InvalidRequest` if the filter would miss events. `subject` says whose it is."""
        ...

    def passes(self, event: Event, types: Collection[str], not_types: Collection[str]) -> bool:
        """Whether an event that was selected by its stored name passes this filter."""
        ...


class Options(NamedTuple):
    """The validated options of a consumer."""

    group: str
    selection: Selection
    start: Start
    concurrency: int
    batch: int
    """The maximum size of a batch; 0 for single events."""
    retry: Backoff
    poison: Poison
    table: Table | None
    on_deleted: OnDeleted = "skip"
    total_concurrency: int | None = None
    prefetch_bytes: int = PREFETCH_BYTES
    ordered: bool = False
    on_empty_table: OnEmptyTable = "raise"
    causation: bool = False
    names: TypeNames | None = None
    former_types: tuple[str, ...] = ()
    """The types that `names` has added to the selection."""
    waits_for_store: bool = True
    """False makes a temporary error of the store an attempt, for a test that has injected it."""
    is_read_model: bool = False
    """Whether the member opens the transactions, and passes the handler one event and a connection."""
    handler_timeout_s: float | None = None
    clear: Callable[[Any], Any] | None = None
    waits_at_gaps: bool = False
    """With `on_deleted="raise"`: whether a read model's partition waits there, so that `run` continues."""
    on_erased: OnErased | None = None
    routes_notices: bool = False
    """Whether the selection has notices that the handler has not asked for."""

    def with_on_deleted(self, given: OnDeleted | None) -> Options:
        """The options with a caller's `on_deleted`. The default depends on whether there is a table."""
        if given is None and self.table is not None:
            return self._replace(on_deleted="raise", waits_at_gaps=True)
        return self._replace(on_deleted="skip" if given is None else given)

    @property
    def stops_at_gaps(self) -> bool:
        """Whether it is a read model that does not pass the deleted events that it needs."""
        return self.table is not None and self.on_deleted == "raise"

    def with_notices(self) -> Options:
        """The options with which a group with a table learns of erasures. Its stored filter stays as it
        is, because the handler gets the same events."""
        if self.table is None or not self.selection.hides_records:
            return self
        return self._replace(selection=self.selection._replace(notices=True), routes_notices=True)

    def for_handler(self, handler: object, *, closes: bool = True) -> Options:
        """The options with the former names that the handler knows. Raises `InvalidRequest`. Without
        `closes`, they stay as they are while more types can be registered.

        They widen `types`, and so the group's stored filter, which keeps a member without them from
        skipping their events. `not_types` stays as it is, because a narrower filter could not replace the
        stored one while other members work. `wanted` applies it.
        """
        selection, find_names = self.selection, getattr(handler, "__type_names__", None)
        if self.names is not None or find_names is None or not (selection.types or selection.not_types):
            return self
        names: TypeNames | None = find_names(closes)
        if names is None:
            return self
        names.check(selection.types, selection.not_types, f"the filter of group {self.group!r}")
        former = names.former(selection.types, selection.not_types)
        widened = selection._replace(types=selection.types + former)
        return self._replace(selection=widened, names=names, former_types=former)

    def wanted(self, events: list[Event]) -> list[Event]:
        """Those of the selected events that the handler gets, and the erasures that a table may need."""
        if self.routes_notices:
            needed = None if self.on_erased == "keep" else RECORD_TYPES["erase"]
            events = [event for event in events if event.type == needed or not is_record(event)]
        selected, prefix = self.selection.types, self.selection.prefix
        events = without_bookkeeping(events, selected, prefix)
        if self.names is None:
            return events
        types, not_types = set(self.selection.types) - set(self.former_types), self.selection.not_types
        return [event for event in events if self.names.passes(event, types, not_types)]

    @property
    def filter(self) -> GroupFilter:
        """The selection as a group stores it."""
        selection = self.selection
        common, prefixes = prefix_fields(selection.prefix)
        has_asked = selection.notices and not self.routes_notices
        return GroupFilter(common, selection.types, selection.not_types, has_asked, prefixes)

    def check(self) -> Options:
        """Raise `InvalidRequest` unless the options are valid together."""
        check_group(self.group)
        check_start(self.start)
        check_on_deleted(self.on_deleted)
        whole_number("concurrency", self.concurrency, 1, CONCURRENCY_MAX)
        if self.total_concurrency is not None:
            whole_number("total_concurrency", self.total_concurrency)
        whole_number("prefetch_bytes", self.prefetch_bytes)
        whole_number("batch", self.batch, 0, BATCH_MAX)
        if self.poison not in ("stop", "wait", "park"):
            raise InvalidRequest(
                f'poison must be "stop", "wait" or "park", not {describe_value(self.poison)}'
            )
        if self.on_empty_table not in ("replay", "raise"):
            raise InvalidRequest(
                f'on_empty_table must be "replay" or "raise", not {describe_value(self.on_empty_table)}'
            )
        if not isinstance(self.retry, Backoff):
            raise InvalidRequest(f"retry must be a Backoff, not {describe_value(self.retry)}")
        whole_number("retry.attempts", self.retry.attempts)
        seconds("retry.first_s", self.retry.first_s, 3600)
        seconds("retry.most_s", self.retry.most_s, 86_400)
        if self.handler_timeout_s is not None:
            seconds("handler_timeout_s", self.handler_timeout_s, 86_400)
        if not (self.clear is None or callable(self.clear)):
            raise InvalidRequest(f"clear must be a function, not {describe_value(self.clear)}")
        if self.on_erased is not None:
            self._check_on_erased()
        if flag("ordered", self.ordered) and self.concurrency > 1:
            raise InvalidRequest(
                "an ordered group handles one event or batch at a time: leave concurrency at 1"
            )
        if self.concurrency > 1 and (self.batch or self.table is not None):
            raise InvalidRequest(
                "with a batch or a table a partition's events are handled one at a time: leave "
                "concurrency at 1 (partitions are still handled concurrently)"
            )
        if self.table is not None and self.poison == "park" and not isinstance(self.table, ParkingTable):
            raise InvalidRequest(
                'this table cannot record replays: give it the method `position`, or use poison="stop"'
            )
        return self

    def _check_on_erased(self) -> None:
        if self.table is None:
            raise InvalidRequest("on_erased needs a table. Without one, pass notices=True")
        if self.selection.notices:
            raise InvalidRequest("with notices=True the handler gets all notices, so leave out on_erased")
        if self.on_erased != "keep" and not (self.is_read_model and may_be_async(self.on_erased)):
            allowed = (
                "a function of the handler's kind (plain or `async def`), or " if self.is_read_model else ""
            )
            raise InvalidRequest(f'on_erased must be {allowed}"keep", not {describe_value(self.on_erased)}')


type Handle = Callable[[list[Event], Context], Coroutine[Any, Any, None]]
"""Either kind of handler, adapted to take a list."""
