"""Calls a handler until it succeeds or has used up its attempts, and finds an event that crashes it.

A crash ends all calls in progress, so it only makes their events suspects. The next member handles the
suspects one at a time, each alone in its process (`isolation`), and records the call before it starts. Only
a crash of such a call counts as an attempt. Suspects without a counted crash go first: healthy events do
not wait for the culprit, and repeated kills from outside do not keep hitting one event.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextvars import ContextVar
from functools import partial

from allsource.client.consuming.claim import Claim
from allsource.client.consuming.database_errors import kind_of
from allsource.client.consuming.log import LOG, named
from allsource.client.consuming.options import BatchContext, Context, Handle, Options, ReplayContext
from allsource.client.consuming.outages import Allowance, Outage, wait_out
from allsource.client.consuming.parking import Parking
from allsource.client.consuming.positions import ClaimPosition
from allsource.client.consuming.release import Reason
from allsource.client.consuming.removals import was_removed
from allsource.client.consuming.results import has_not_run
from allsource.client.consuming.retry import RetryAbandoned, pause, persist
from allsource.client.consuming.retry_reports import Delay, Report, RetryReports
from allsource.client.consuming.shared_state import SharedState
from allsource.client.consuming.stopping import Stopping
from allsource.client.consuming.store import Access
from allsource.client.errors import HandlerFailed, Park, PartitionLost, RetryAfter
from allsource.storage.model.deletion.stored_errors import CRASHED, HELD_UP, REMOVED
from allsource.storage.model.errors import EventsDeleted
from allsource.storage.model.events import Event
from allsource.storage.model.printable import pluralize

AHEAD = 8
"""For each unit of `concurrency`, this many events may be queued, also after one that is slow."""
ISOLATED_EVENTS = 100
"""After a crash, the events that may have been running are handled one at a time, and this many more."""
ALONE_S = 30.0
"""For this long after the claim, these events also run alone in the process. That bounds the cost of a kill
from outside. Later ones are only recorded, so that the next member runs the right one alone."""
POLL_S = 0.05
"""How often an event with a counted crash checks whether the other suspects are done."""
LOSSES_MAX, LOSS_WAIT_S = 5, 10.0
"""After this many losses of the partition at one event, each further call is reported, and waits."""
WAIT_MIN_S = 0.1
"""The shortest delay between the attempts of `poison="wait"`, which have no limit."""

CANCELLED_WITH: ContextVar[asyncio.Task[object]] = ContextVar("allsource.cancelled_with")
"""An idle task in the `TaskGroup` of the tasks that call the handler. The group cancels its tasks
together, so this one shows whether the consumer has cancelled a call. The call's own task does not, because
the handler's timeouts and task groups cancel it too."""

Record = Callable[[int | None], Awaitable[None]]
"""Stores that the next event is attempted, and the crashes that count against it if the process ends now
(None: no change)."""
RecordWait = Callable[[Event, HandlerFailed], Awaitable[None]]
"""Stores that the partition waits at an event which has used up its attempts."""


class ReportedError(Exception):
    """An error that a remote handler has reported as text. Only the group stores the text, and removes it
    with the event. Warnings and `HandlerFailed` leave it out, because they can be sent after an erasure."""

    event: Event | None = None
    """The event of the batch that has failed, if the worker has said which."""

    def __repr__(self) -> str:
        return "the worker reported an error"


class LastAttempt(Exception):
    """A handler's error after which the events are not attempted again. A batch is split as usual, so the
    handler must raise it again for the one event. With `parks`, that event is parked whatever `poison` is.
    `attempts` is the number that the group records."""

    def __init__(self, reason: str, attempts: int, *, parks: bool) -> None:
        super().__init__(reason)
        self.attempts, self.parks = attempts, parks


class PartlyHandled(Exception):
    """Ends a call that has committed only the first `count` of its events, as a call with that `context`
    would. `error` is that of an attempt at the next event, if there was one. The worker continues there."""

    def __init__(
        self, events: list[Event], count: int, context: Context, error: BaseException | None
    ) -> None:
        super().__init__(count)
        self.count, self.context, self.error = count, context, error
        self.next = events[count]


class _ParkAsked(LastAttempt):
    """A handler's `Park`, with the number of its attempt."""

    def __init__(self, park: Park, attempts: int) -> None:
        super().__init__(park.reason, attempts, parks=True)
        self.__cause__ = park

    def __repr__(self) -> str:
        return repr(self.__cause__)


_WAITS = "Its partition waits until the handler succeeds, or `allsource groups skip` skips the event"
_STOPS = (
    'The member stops. To continue with other events, use poison="wait", which holds back only this'
    ' partition, or poison="park", which holds back only this stream'
)
_WITHOUT_TRACEBACK = (ReportedError, LastAttempt, Park, RetryAfter)


class _Discarded(Exception):
    """In place of a handler's error: the event was discarded during its replay."""


class _Divided(Exception):
    """In place of a batch's error: an earlier claim was already retrying one of its events alone."""


class Attempts:
    """Runs the handler for one partition. Once the claim is given up, no further attempt starts.
    Each call takes one of the `member_slots`, which all partitions share."""

    def __init__(  # noqa: PLR0917
        self,
        options: Options,
        handle: Handle,
        claim: Claim,
        parking: Parking,
        position: ClaimPosition,
        access: Access,
        record: Record,
        stopping: Stopping,
        member_slots: asyncio.Semaphore,
        *,
        reports: RetryReports,
        shared: SharedState,
        record_wait: RecordWait,
    ) -> None:
        self._shared, self._store, self._erasures = shared, access.store, shared.erasures
        self._probe_store = partial(shared.overload.probe, access) if options.waits_for_store else None
        self._reports = reports
        self._member_slots = member_slots
        self._options = options
        self._handle = handle
        self._claim = claim
        self._parking = parking
        self._position = position
        self._isolation = access.isolation
        self._record, self._record_wait = record, record_wait
        self._stopping, self._given_up = stopping, stopping.release.given_up
        self._places = asyncio.Semaphore(options.concurrency)
        in_progress = max(options.batch, options.concurrency * AHEAD)
        self._to_isolate = in_progress + ISOLATED_EVENTS if claim.suspect else 0
        self._now = asyncio.get_running_loop().time
        self._alone_until = self._now() + ALONE_S
        self._has_begun = False
        self._replaying = 0
        """The position of the event whose replay is in progress."""
        self.delayed = 0
        """How many calls wait for a backoff to end, or for the suspects of other partitions."""
        if claim.suspect:
            LOG.get().warning(
                "group %s: a member ended abruptly at position %d of partition %d or soon after it; the "
                "next events are handled one at a time",
                options.group,
                claim.suspect,
                claim.partition,
            )

    @property
    def is_isolating(self) -> bool:
        """Whether one of the next events may crash this process, so that they are handled one at a time."""
        return self._to_isolate > 0

    def end_isolation(self) -> None:
        """Handle further events normally, because no suspect is left."""
        self._to_isolate = 0

    async def record_first(self) -> None:
        """Record the first attempt that is not isolated, before it starts."""
        if not (self._has_begun or self.is_isolating):
            self._has_begun = True
            await self._record(None)

    async def handle(self, events: list[Event]) -> bool:
        """Handle or park events. Returns False if they are left to the next member, possibly after a
        failure. Raises `PartitionLost`, `RetryAbandoned` and `PartlyHandled`."""
        if not self._stopping.allows(events[0]):
            return False
        if self._parking.discarded and not (events := self._not_discarded(events)):
            return True
        if self._parking.by_stream and not await self._release_streams(events):
            return False
        if self.is_isolating and events[0].position >= self._claim.suspect:
            self._to_isolate -= 1
            if not self._parking.holds_up(events[0]):
                return await self._handle_suspect(events[0])
        if events and not self._parking.by_stream:  # the usual case
            return await self._handle_free(list(events))
        free: list[Event] = []
        for event in events:
            if free and self._parking.holds_up(event):
                # A table's position must not pass them, and a timer's `Cause` must not span this event.
                if not await self._handle_free(free):
                    return False
                free = []
            if self._parking.holds_up(event):
                await self._position.park(event, HELD_UP, 0)
            else:
                free.append(event)
        return not free or await self._handle_free(free)

    async def _release_streams(self, events: list[Event]) -> bool:
        """Deleted events do not hold up their stream. Returns False after a failure."""
        for stream in {event.stream for event in events if self._parking.has_parked_until(event)}:
            await self.next_parked(stream)
        return self._stopping.allows(events[0])

    def _not_discarded(self, events: list[Event]) -> list[Event]:
        """A discarded event arrives again if the group's position was not saved after it."""
        discarded = self._parking.discarded
        for event in events:
            if event.position in discarded:
                LOG.get().warning(
                    "group %s: passing over the discarded version %d of stream %r",
                    *(self._options.group, event.version, event.stream),
                )
        return [event for event in events if event.position not in discarded]

    async def handle_together(self, events: list[Event], parts: Sequence[Context]) -> bool:
        """Handle a batch of several partitions, whose last event is of this one. Returns False if the
        attempts are used up. Raises as `handle` does."""
        return await self._attempt(events, parts=parts) is None

    async def next_parked(self, stream: str) -> Event | None:
        """`Parking.next_event_of`. Deleted events that must not be dropped are a failure."""
        parking = self._parking
        for position in parking.discarded.intersection(parking.by_stream.get(stream, ())):
            if position != self._replaying:  # that call may still succeed, so nothing overtakes it
                await self._position.record_discard(stream, position)
        try:
            return await self._parking.next_event_of(stream)
        except EventsDeleted as error:
            if self._options.waits_at_gaps:  # they stay parked until the gaps are accepted
                await parking.keep_deleted(stream)
            else:
                self._stopping.parked_deleted(error)
            return None

    async def _handle_free(self, events: list[Event], crashes: int | None = None) -> bool:
        error = await self._attempt(events, crashes=crashes)
        if error is None:
            return True
        if self._is_left_to_successor(error) or (len(events) > 1 and self._given_up.is_set()):
            return False
        if len(events) == 1:
            return await self._give_in(events[0], error, self._options.retry.attempts)
        for event in events:  # find the one that fails
            if not await self.handle([event]):
                return False
        return True

    async def _handle_suspect(self, event: Event) -> bool:
        is_first = event.position == self._claim.suspect
        crashes = self._claim.crashes if is_first else 0
        while crashes and self._isolation.unchecked and self._may_run_alone and not self._given_up.is_set():
            await self._delay(POLL_S)
        if crashes >= self._options.retry.attempts:
            return await self._after_last_crash(event, crashes)
        if is_first or self._may_run_alone:
            return await self._handle_free([event], crashes)
        await self._record(None)
        return await self._handle_free([event])

    async def _after_last_crash(self, event: Event, crashes: int) -> bool:
        self.end_isolation()
        error = HandlerFailed(f"{crashes} {CRASHED} and no other event")
        if self._options.poison == "wait":  # the other work continues until the next crash
            await self._record_wait(event, self._failure_at(event, error, crashes))
            await self._delay(self._options.retry.most_s)
            return await self._handle_free([event], crashes)
        if self._options.poison == "stop":  # the next run calls the handler again
            await self._record(0)
        return await self._give_in(event, error, crashes)

    @property
    def _may_run_alone(self) -> bool:
        return self._now() < self._alone_until

    async def replay(self, event: Event) -> bool:
        """Handle a parked event, and record that. Returns False if it stays parked. Raises as `handle`
        does."""
        self._replaying = event.position
        try:
            return await self._replay(event)
        finally:
            self._replaying = 0

    async def _replay(self, event: Event) -> bool:
        try:
            error = await self._attempt([event], is_replay=True)
        except RetryAbandoned:
            await self._parking.replay_abandoned(event)
            raise
        if error is not None and not await self._position.is_replayed(event):
            if self._given_up.is_set():  # as for any event, the next member repeats the attempt
                await self._parking.replay_abandoned(event)
            elif event.position in self._parking.crashed:  # its error keeps later replays isolated
                await self._parking.keep_parked(event.position)
            else:  # it may have been parked only for an earlier event, and have no error of its own yet
                attempts = (
                    error.attempts if isinstance(error, LastAttempt) else self._options.retry.attempts
                )
                await self._parking.failed_again(event, _text_of(error), attempts)
            return event.position in self._parking.discarded or not self._parking.is_parked(event)
        await self._position.record_replay(event)
        return True

    async def handle_passed(self, event: Event) -> None:
        """Handle or park an event that an earlier claim has passed over. Raises as `handle` does."""
        await self._position.begin_passed()
        error = await self._attempt([event], is_replay=True)
        if error is None or await self._position.is_replayed(event):
            await self._position.end_passed()
        elif self._is_left_to_successor(error):
            raise RetryAbandoned
        else:
            attempts = error.attempts if isinstance(error, LastAttempt) else self._options.retry.attempts
            await self._position.park(event, _text_of(error), attempts)

    async def _attempt(
        self,
        events: list[Event],
        *,
        crashes: int | None = None,
        is_replay: bool = False,
        parts: Sequence[Context] = (),
    ) -> BaseException | None:
        """Call the handler up to the allowed number of times. Returns its last error, or None on success.
        With `crashes`, the number counted so far, each call runs alone, as does the replay of an event
        that crashed members. Raises `RetryAbandoned` instead of calling the handler once
        the partition is being released."""
        self._erasures.begin(events)
        try:
            with self._reports.retrying() as report:
                await self._report_losses(events[0], report)
                if self._options.handler_timeout_s is not None:
                    await self._shared.calls.wait_for_threads(events, self._given_up)
                inherits = self._reports.inherited and not is_replay
                if (made := await self._inherit(events, report) if inherits else 0) is None:
                    return _Divided()
                return await self._repeat(
                    events, report, made + 1, crashes, is_replay=is_replay, parts=parts
                )
        finally:
            self._erasures.end(events)

    async def _inherit(self, events: list[Event], report: Report) -> int | None:
        """Wait out the delay of a retry that an earlier claim has left at these events. Returns the number
        of attempts made, which leaves at least one, or None if the batch must be divided first. An event
        that only waits for a correction is attempted at once."""
        inherited = self._reports.inherited
        for event in events:
            if (retry := inherited.get(place := (event.partition, event.position))) is None:
                continue
            if len(events) > 1 and not retry.is_of_batch:
                return None
            self._reports.take_over(place)
            # The error may quote data that was erased since, and this claim's record would keep it.
            report(REMOVED if event.erased else retry.error, retry.attempt, *events, delay=retry.delay)
            waits = self._options.poison == "wait" and retry.attempt >= self._options.retry.attempts
            if not waits or retry.delay.asked_s is not None:
                await self._delay(self._left_of(retry.delay, retry.attempt))
            await self._release_if_removed(events)
            return retry.attempt if waits else min(retry.attempt, self._options.retry.attempts - 1)
        return 0

    async def _release_if_removed(self, events: list[Event]) -> None:
        """The next claim reads erased or deleted events again, with those that were prefetched."""
        if await persist(lambda: was_removed(self._store, events), self._given_up):
            self._stopping.release.begin(Reason.EVENTS_REMOVED)

    def _left_of(self, delay: Delay, attempt: int) -> float:
        """The time until the attempt after this one."""
        retry = self._options.retry
        wait_s = retry.wait_s(attempt) if delay.asked_s is None else delay.asked_s
        if attempt >= retry.attempts and self._options.poison == "wait":
            wait_s = max(WAIT_MIN_S, retry.most_s if delay.asked_s is None else wait_s)
        return max(0.0, delay.failed_at + wait_s - time.monotonic())

    async def _report_losses(self, event: Event, report: Report) -> None:
        if (count := self._shared.losses.at(event)) >= LOSSES_MAX:
            why = f"the handler has raised PartitionLost {count} times in a row"
            LOG.get().warning("group %s: %s at %s", self._options.group, why, named(event))
            report(why, count, event)
            await self._delay(LOSS_WAIT_S)

    async def _repeat(
        self,
        events: list[Event],
        report: Report,
        attempt: int,
        crashes: int | None,
        *,
        is_replay: bool,
        parts: Sequence[Context],
    ) -> BaseException | None:
        claim = self._claim
        position = events[-1].position
        kind = ReplayContext if is_replay else Context
        is_alone = crashes is not None or (is_replay and position in self._parking.crashed)
        is_parked = is_replay and position == self._replaying
        allowance, is_first = Allowance(), True
        while True:
            context = kind(self._options.group, claim.partition, position, claim.generation, attempt)
            if parts:
                context = BatchContext(*context)
                context.parts = [part._replace(attempt=attempt) for part in parts]
            async with self._shared.overload.turn(allowance.refusals), self._places, self._member_slots:
                call = await self._isolation.acquire(self._given_up, is_alone=is_alone)
                try:
                    await self._erasures.catch_up(events, self._given_up)
                    await self._position.before_call(context)
                    self._check_held()
                    if is_parked and not await self._may_replay(events[0], is_first=is_first):
                        return _Discarded()
                    if crashes is not None:
                        await self._record(crashes + 1)
                    with allowance.recording():
                        error = await self._call(events, context)
                    if crashes is not None:  # before another call can crash the process
                        await self._record(0 if error is None else crashes)
                finally:
                    self._isolation.release(call)
            if error is None and (error := await self._position.returned(context)) is None:
                return None
            await self._raise_if_partial(error)
            if has_not_run(error):
                raise error
            is_first = False
            if (outage := await self._wait_out(events, error, allowance, report)) is not None:
                if outage is Outage.DATABASE and await self._position.has_committed(context):
                    return None
            elif await self._backs_off(events, error, context, report):
                attempt += 1
            elif self._waits_at(events, error, context):
                attempt = await self._wait_at(events[0], error, attempt, report) + 1
                crashes, is_alone = None, False  # it fails without a crash, so no other call must wait
            else:
                return _ParkAsked(error, attempt) if isinstance(error, Park) else error
            await self._release_if_removed(events)

    async def _raise_if_partial(self, error: BaseException) -> None:
        if isinstance(error, PartlyHandled):
            if error.count:
                await self._position.returned(error.context)
            if error.error is not None:
                self._shared.uncounted.add(error.next, error.error)
            raise error

    async def _wait_out(
        self, events: list[Event], error: BaseException, allowance: Allowance, report: Report
    ) -> Outage | None:
        """`wait_out`. The next attempt needs a position that is not in doubt."""
        outage = await wait_out(
            error,
            self._shared.database,
            allowance,
            report,
            self._given_up,
            events=events,
            probe_store=self._probe_store,
            is_blocked=self._shared.overload.is_blocked,
        )
        if self._position.release_if_doubtful():
            raise RetryAbandoned
        return outage

    def _check_held(self) -> None:
        """Raise `RetryAbandoned` unless a call may start."""
        self._position.release_if_doubtful()
        if self._given_up.is_set():
            raise RetryAbandoned

    async def _backs_off(
        self, events: list[Event], error: BaseException, context: Context, report: Report
    ) -> bool:
        """Count a failed attempt, and wait for the next. Returns False if there is none. Raises
        `RetryAbandoned` if the next member must repeat the last attempt."""
        retry, attempt, failed = self._options.retry, context.attempt, _failed_of(events, error)
        what = named(failed[0]) if len(failed) == 1 else f"a batch of {len(failed)} events"
        # The first and the last attempt show the traceback. A reported error has none, and a private text.
        is_shown = attempt in (1, retry.attempts) and not isinstance(error, _WITHOUT_TRACEBACK)
        LOG.get().warning(
            "group %s: attempt %d at %s failed: %r",
            *(context.group, attempt, what, error),
            exc_info=error if is_shown else None,
        )
        is_last = attempt >= retry.attempts or isinstance(error, LastAttempt | Park)
        is_replay = isinstance(context, ReplayContext)
        if is_last and not is_replay and self._is_left_to_successor(error):
            raise RetryAbandoned
        if is_last or (is_replay and self._given_up.is_set()):
            return False
        delay = Delay(time.monotonic(), error.seconds if isinstance(error, RetryAfter) else None)
        # A stored error is removed with one event, and that of a batch may quote any of them.
        text = _text_of(error) if len(failed) == 1 else kind_of(error)
        report(text, attempt, *failed, delay=None if is_replay else delay)
        wait_s = self._left_of(delay, attempt)
        await (pause(wait_s, self._given_up) if is_replay else self._delay(wait_s))
        return True

    def _waits_at(self, events: list[Event], error: BaseException, context: Context) -> bool:
        """Whether a call that has used up its attempts is repeated all the same."""
        is_own_turn = len(events) == 1 and not isinstance(context, ReplayContext)
        return self._options.poison == "wait" and is_own_turn and not self._asks_to_park(error)

    def _is_left_to_successor(self, error: BaseException) -> bool:
        """Whether the next member repeats a last attempt, which the release may have caused to fail. A
        pause has no successor, and the handler may have asked for it before each such failure."""
        return self._given_up.is_set() and not (self._shared.is_paused or self._asks_to_park(error))

    def _asks_to_park(self, error: BaseException) -> bool:
        asks = isinstance(error, Park) or (isinstance(error, LastAttempt) and error.parks)
        return asks and self._position.can_replay

    async def _wait_at(self, event: Event, error: BaseException, attempt: int, report: Report) -> int:
        """Hold back the partition for the longest delay. Returns the number of attempts made."""
        attempt = max(attempt, self._options.retry.attempts)
        delay = Delay(time.monotonic(), error.seconds if isinstance(error, RetryAfter) else None)
        report(_text_of(error), attempt, event, delay=delay)
        await self._record_wait(event, self._failure_at(event, error, attempt))
        await self._delay(self._left_of(delay, attempt))
        return attempt

    async def _may_replay(self, event: Event, *, is_first: bool) -> bool:
        """Prepare an attempt at a parked event. Returns False if the event has been discarded."""
        if is_first:
            await self._parking.replay_begins(event)
            await self._release_if_removed([event])  # from that link on, a receipt waits for this member
            self._check_held()
        else:
            await self._parking.read_discards()
        return event.position not in self._parking.discarded

    async def _delay(self, seconds: float) -> None:
        """Hold up the partition's events. A replay does not."""
        self.delayed += 1
        try:
            await pause(seconds, self._given_up)
        finally:
            self.delayed -= 1

    async def _call(self, events: list[Event], context: Context) -> BaseException | None:
        """Call the handler once, and return its error."""
        error = await self._error_of(events, context)
        try:
            await self._position.check_call(context)
            if isinstance(error, PartitionLost):
                raise error
        except PartitionLost:
            self._shared.losses.add(events[0])
            raise
        return error

    async def _error_of(self, events: list[Event], context: Context) -> BaseException | None:
        try:
            self._shared.uncounted.raise_for(events)
            await self._handle(events, context)
        except RetryAbandoned:
            raise
        except (Exception, asyncio.CancelledError) as error:
            if CANCELLED_WITH.get().cancelling():
                raise asyncio.CancelledError from error
            return self._verdict_in(error) if isinstance(error, BaseExceptionGroup) else error
        return None

    def _verdict_in(self, group: BaseExceptionGroup[BaseException]) -> BaseException:
        """The error of a `TaskGroup` that decides what follows, or else the group. A lost partition comes
        first, then `Park`, then the longest `RetryAfter`."""
        errors = list(_leaves_of(group))
        delays = sorted((each for each in errors if isinstance(each, RetryAfter)), key=lambda e: -e.seconds)
        verdicts = [each for kind in (PartitionLost, Park) for each in errors if isinstance(each, kind)]
        if not (verdicts or delays):
            return group
        if not all(isinstance(each, PartitionLost | Park | RetryAfter) for each in errors):
            LOG.get().warning(
                "group %s: several tasks of the handler failed", self._options.group, exc_info=group
            )
        return [*verdicts, *delays][0]

    async def _give_in(self, event: Event, error: BaseException, attempts: int) -> bool:
        attempts = error.attempts if isinstance(error, LastAttempt) else attempts
        if self._options.poison == "park" or self._asks_to_park(error):
            if not await self._position.is_handled(event):
                await self._position.park(event, _text_of(error), attempts)
                LOG.get().warning(
                    "group %s: %s is parked, and holds back its stream", self._options.group, named(event)
                )
            return True
        self._stopping.handler_failed(event, self._failure_at(event, error, attempts))
        return False

    def _failure_at(self, event: Event, error: BaseException, attempts: int) -> HandlerFailed:
        what = (
            f"group {self._options.group!r}: the handler failed {pluralize(attempts, 'time')} at event "
            f"{event.version} of stream {event.stream!r}"
        )
        failure = HandlerFailed(
            f"{what}: {error!r}. {_WAITS if self._options.poison == 'wait' else _STOPS}",
            stream=event.stream,
            version=event.version,
            partition=event.partition,
            position=event.position,
        )
        failure.stored_message = f"{what}: {_text_of(error)}"
        failure.__cause__ = error
        return failure


def _leaves_of(error: BaseException) -> Iterator[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        for each in error.exceptions:
            yield from _leaves_of(each)
    else:
        yield error


def _failed_of(events: list[Event], error: BaseException) -> list[Event]:
    """The events of a call that may have caused its error."""
    return [error.event] if isinstance(error, ReportedError) and error.event is not None else events


def _text_of(error: BaseException) -> str:
    return str(error) if isinstance(error, ReportedError | _ParkAsked) else repr(error)
