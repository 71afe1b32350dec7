"""The handler of a member that `read_model` has made: it passes the waiting events to one transaction.

The member calls it with a batch of each partition, as it calls any handler. The calls that arrive during a
transaction form the next. Each ends with the first commit that has some of its events, or with the failure
of one, and `PartlyHandled` tells the member where to continue. So retries, parking, outages and positions
follow the member's own rules.

Events get a transaction each while sharing one would harm: at a retry or a replay, after an error that no
single call has raised, and for a while after a conflict. Long transactions of two members can deadlock on
rows that each event alone would lock in a safe order.

A transaction that gives way (`transaction`) has usually met an ordinary wait. The next one commits the
events before the wait. The event that waited then begins a transaction, where it may wait longer. The error
does not tell such a wait from a deadlock, in which the application has waited too. So it is a conflict if
no slow writer explains several waits in a row, or if few events commit between the waits.

An event that has timed out on a lock as the first of its transaction is *blocked*. It gets its own
transactions, and while there is such an event, all transactions wait only briefly, so that it does not hold
back the other partitions.
"""

import asyncio
import time
from collections import deque
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from math import inf

from allsource.client.consuming.attempts import PartlyHandled
from allsource.client.consuming.database_errors import (
    LOCK_NOT_AVAILABLE,
    Cause,
    cause_of,
    locked_relation_of,
    sqlstate_of,
)
from allsource.client.consuming.options import Context, ReplayContext
from allsource.client.consuming.positions import EventCalls
from allsource.client.consuming.retry import RetryAbandoned
from allsource.client.read_models.declared_clear import check_clear
from allsource.client.read_models.last_commit import LastCommit
from allsource.client.read_models.open_transaction import CannotShare, OpenTransaction, run_blocking
from allsource.client.read_models.tables import TableRows, standard_rows
from allsource.client.read_models.transaction import HAS_SLOW_WRITER, Share, Transaction
from allsource.storage.model.arguments import describe_value
from allsource.storage.model.backoff import backoff_s
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import Event

EVENTS_MAX = 500
"""The bound on the events of a transaction."""
CALL_EVENTS_MAX = 200
"""The member's `batch`."""
CALLS_MAX = 64
"""Each takes an advisory lock, of which the server has few."""
APART_FIRST_S, APART_MOST_S = 1.0, 60.0
"""How long events share no transaction after a conflict. It doubles while conflicts recur."""
GIVE_WAY_COST, CREDIT_MAX = 100, 200
"""Giving way takes about as long as this many commits. Each event that shares a transaction saves one."""
GIVE_WAY_RECURS_S = 5.0
"""Within this time after it shares again, a member that runs out of credit has met the same conflict."""
UNEXPLAINED_MAX = 3
"""So many waits in a row are no conflict yet, since a slow writer can end just before the member looks."""
BLOCKED_S = 10.0
"""How long an event counts as blocked. The member repeats it much sooner."""
_IN_FAILED_TRANSACTION = "25P02"


def check_table(table: object, clear: object, *, in_threads: bool) -> None:
    """Raise `InvalidRequest` unless a read model can open transactions on this table, and call `clear`."""
    if (rows := standard_rows(table)) is None:
        raise InvalidRequest(
            "read_model needs a SqliteTable, PostgresTable, PsycopgTable, SqlAlchemyTable or DjangoTable"
            f" with its own `claim` and `begin`, not {describe_value(table)}. Pass any other to `consumer`"
        )
    if obstacle := rows.driver.read_model_obstacle(in_threads=in_threads):
        raise InvalidRequest(f"this {type(table).__name__} {obstacle}")
    if clear is not None:
        check_clear(clear, rows.driver, in_threads=in_threads)


@dataclass(eq=False)
class _Call:
    """A call of the member that waits for its outcome."""

    events: list[Event]
    context: Context
    limit: int
    """The number of events before the one that has failed."""
    error: BaseException | None = None
    ended: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def needs_own_transaction(self) -> bool:
        return self.context.attempt > 1 or isinstance(self.context, ReplayContext)

    def end(self, error: BaseException | None) -> None:
        self.error = error
        self.ended.set()


class SharedTransactions:
    """The transactions of one run of a member. It has one at a time."""

    def __init__(self, table: TableRows, calls: EventCalls) -> None:
        self._table, self._calls = table, calls
        self._waiting: deque[_Call] = deque()
        self._working: asyncio.Task[None] | None = None
        self._current: tuple[list[_Call], Transaction, asyncio.Future[None]] | None = None
        self._singles = 0
        """How many of the next transactions have one event."""
        self._conflicts, self._apart_until = 0, -inf
        self._credit = CREDIT_MAX
        """The commits that sharing has saved recently, less the cost of giving way; never negative."""
        self._unexplained = 0
        """How often it has given way since it last found a slow writer."""
        self._before_wait = 0
        """The events that the last transaction had handled, if it gave way. The next has only those."""
        self._waited_at: dict[int, int] = {}
        """By partition, the position of an event that gave way, until it begins a transaction."""
        self._blocked: dict[tuple[int, int], float] = {}
        """By the partition and the position of an event, the time until which it is blocked."""

    async def handle(self, events: list[Event], context: Context) -> None:
        """The member's handler. Cancelling it rolls back its transaction, and the others wait again."""
        self._waiting.append(call := _Call(events, context, len(events)))
        if self._working is None or self._working.done():
            self._working = asyncio.create_task(self._work())
        try:
            await call.ended.wait()
        except asyncio.CancelledError:
            call.end(None)
            if self._current is not None and call in self._current[0]:
                _, transaction, running = self._current
                transaction.is_abandoned = True
                running.cancel()
                await asyncio.wait([running])
            raise
        try:
            if call.error is not None:
                raise call.error
        finally:
            call.error = None  # its traceback holds the call

    async def _work(self) -> None:
        while taken := self._take():
            calls, shares = list(taken), list(taken.values())
            transaction = Transaction(
                self._table,
                shares,
                self._call_handler,
                self._calls.is_releasing,
                waits_briefly=bool(self._blocked),
            )
            running = self._start(transaction)
            self._current = calls, transaction, running
            try:
                await asyncio.wait([running])
            finally:
                self._current = None
            if (error := _error_of(running)) is None:
                self._committed(taken, transaction)
            elif (event := transaction.gave_way_at(error)) is not None:
                is_ordinary = await self._has_slow_writer(locked_relation_of(error))
                self._gave_way(event, sum(transaction.counts), is_ordinary=is_ordinary)
            elif not transaction.is_abandoned:
                self._failed(taken, transaction, error)
            self._waiting.extendleft(call for call in reversed(calls) if not call.ended.is_set())

    def _take(self) -> dict[_Call, Share]:
        """The calls of the next transaction."""
        now = time.monotonic()
        self._blocked = {place: until for place, until in self._blocked.items() if now < until}
        is_apart = self._singles > 0 or now < self._apart_until
        taken: dict[_Call, Share] = {}
        room = 1 if is_apart else self._before_wait or EVENTS_MAX
        if self._waited_at and not self._before_wait:
            self._put_waiter_first()
        while self._waiting and room and len(taken) < CALLS_MAX:
            call = self._waiting[0]
            if not call.ended.is_set() and self._calls.is_releasing(call.context.partition):
                call.end(RetryAbandoned())
            if not call.ended.is_set():
                is_blocked = _place_of(call.events[0]) in self._blocked
                is_alone = is_blocked or call.needs_own_transaction
                if taken and is_alone:
                    break
                events = call.events[: 1 if is_blocked else min(call.limit, room)]
                taken[call] = Share(events, call.context, self._last_commit(call).place)
                room = 0 if is_alone else room - len(events)
            self._waiting.popleft()
        self._singles, self._before_wait = max(0, self._singles - 1), 0
        return taken

    def _put_waiter_first(self) -> None:
        for call in self._waiting:
            if _place_of(call.events[0]) in self._waited_at.items():
                del self._waited_at[call.events[0].partition]
                self._waiting.remove(call)
                self._waiting.appendleft(call)
                return

    def _last_commit(self, call: _Call) -> LastCommit:
        context = call.context
        claim = context.group, context.partition, context.generation
        return self._table.last_commits.get(claim) or LastCommit()

    def _start(self, transaction: Transaction) -> asyncio.Future[None]:
        if (in_thread := self._calls.in_thread) is not None:
            return in_thread(lambda: run_blocking(transaction.run()))
        task = asyncio.create_task(self._table.driver.in_turn(work := transaction.run(), writes=True))
        task.add_done_callback(lambda _: work.close())  # a cancellation can precede its start
        return task

    async def _call_handler(self, opened: OpenTransaction, event: Event, context: Context) -> None:
        await self._calls.call(partial(opened.call, self._calls.handler), event, context)

    def _committed(self, taken: dict[_Call, Share], transaction: Transaction) -> None:
        self._credit = min(CREDIT_MAX, self._credit + sum(transaction.counts) - 1)
        for (call, share), count in zip(taken.items(), transaction.counts, strict=True):
            if count:
                context = share.context_after(count)
                self._last_commit(call).note_advance(context, is_done=True)
                error = call.error if count == call.limit else None
                is_whole = count == len(call.events)
                call.end(None if is_whole else PartlyHandled(call.events, count, context, error))

    async def _has_slow_writer(self, relation: str) -> bool:
        with suppress(Exception):  # the role may not look, or the next transaction reports the failure
            return bool(await self._table.driver.value(HAS_SLOW_WRITER, relation))
        return False

    def _gave_way(self, event: Event, handled: int, *, is_ordinary: bool) -> None:
        """No event has failed, so all calls wait again."""
        self._waited_at[event.partition], self._before_wait = event.position, handled
        self._unexplained = 0 if is_ordinary else self._unexplained + 1
        if self._credit < GIVE_WAY_COST:
            self._keep_apart(recurs_within_s=GIVE_WAY_RECURS_S)
        elif self._unexplained > UNEXPLAINED_MAX:
            self._keep_apart(recurs_within_s=APART_FIRST_S)
        self._credit = max(0, self._credit - GIVE_WAY_COST)

    def _failed(self, taken: dict[_Call, Share], transaction: Transaction, error: BaseException) -> None:
        """Decide whose failure it is. The calls that do not end wait again."""
        calls, size = list(taken), sum(len(share.events) for share in taken.values())
        is_conflict, at = cause_of(error) is Cause.CONFLICT, 0 if size == 1 else transaction.calling
        is_lock_timeout = sqlstate_of(error) == LOCK_NOT_AVAILABLE
        if is_lock_timeout and transaction.gives_way:  # at the commit, so for an unknown event
            self._keep_apart(recurs_within_s=APART_FIRST_S)
        elif is_lock_timeout and at is not None:
            self._blocked[_place_of(calls[at].events[0])] = time.monotonic() + BLOCKED_S
        elif is_conflict:
            self._keep_apart(recurs_within_s=APART_MOST_S)
        if transaction.refused:
            for call in [calls[at] for at in transaction.refused]:
                self._last_commit(call).note_advance(call.context, is_done=False)
                call.end(error)
        elif isinstance(error, CannotShare):
            self._singles = size
        elif size == 1:
            self._last_commit(calls[0]).note_advance(taken[calls[0]].context_after(1), is_done=True)
            _blame(calls[0], 0, error)
        elif transaction.calling is not None and sqlstate_of(error) != _IN_FAILED_TRANSACTION:
            _blame(calls[transaction.calling], transaction.counts[transaction.calling], error)
        elif transaction.has_begun or is_conflict:
            self._singles = size
        else:  # no transaction can begin
            for call in calls:
                _blame(call, 0, error)

    def _keep_apart(self, *, recurs_within_s: float) -> None:
        now = time.monotonic()
        if now >= self._apart_until:
            self._conflicts = self._conflicts + 1 if now < self._apart_until + recurs_within_s else 1
            self._apart_until = now + backoff_s(self._conflicts, APART_FIRST_S, APART_MOST_S)


def _place_of(event: Event) -> tuple[int, int]:
    return event.partition, event.position


def _blame(call: _Call, index: int, error: BaseException) -> None:
    """An event has failed. The call ends once the events before it are committed."""
    call.limit, call.error = index, error
    if index == 0:
        call.end(error if len(call.events) == 1 else PartlyHandled(call.events, 0, call.context, error))


def _error_of(running: asyncio.Future[None]) -> BaseException | None:
    try:
        running.result()
    except BaseException as error:  # a call of the member raises it
        return error
    return None
