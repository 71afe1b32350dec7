"""The calls of a handler that are in progress: where each waits, and its `handler_timeout_s`.

The timeout covers only the handler, and not the member's wait for a turn, a connection or its positions.
An async call is cancelled once, so that its cleanup can finish. A call that still runs after its timeout,
because it blocks or has caught the cancellation, is *overdue*, and shows as a failure of its group.

A store or a database that hangs raises no error. So a timeout probes both at once: the rollback can last as
long as the outage, and a probe after it would find nothing. `outages` decides whether the attempt counts.
"""

import asyncio
import sys
import time
import traceback
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from math import inf
from types import FrameType
from typing import Any

from allsource.client.consuming.log import LOG, named
from allsource.client.consuming.options import Options
from allsource.client.consuming.outages import LATE_S, Database, HandlerTimeout, Probed
from allsource.client.consuming.results import finish
from allsource.client.consuming.retry import pause
from allsource.client.consuming.retry_reports import RetryReports
from allsource.client.errors import Park, PartitionLost, RetryAfter
from allsource.client.outcomes import Durations
from allsource.common.appending.causes import HandlerCall
from allsource.storage.model.errors import AllsourceError
from allsource.storage.model.events import Event

POLL_S = 1.0
"""How often a claim looks for an overdue call. A cancelled call has this long to end."""
OUTER_FRAMES, INNER_FRAMES = 2, 3
"""How many lines a message names at each end of a deep call."""
_OWN_MODULES = sys.stdlib_module_names | {"allsource"}

CallThreads = dict[HandlerCall, tuple[int, float]]
"""The thread and the start of each call of a blocking handler, which has this as `__threads__`. A thread
can outlive its claim, and the run of its member."""
ProbeStore = Callable[[], Awaitable[AllsourceError | None]]


class CallTimer:
    """Calls `expire` after a call's timeout, which then cancels the call through `limit`."""

    def __init__(self, timeout_s: float, expire: Callable[[], None]) -> None:
        self.limit = asyncio.timeout(None)
        self._loop, self._expire = asyncio.get_running_loop(), expire
        self._task = asyncio.current_task()
        self._handle: asyncio.TimerHandle | None = None
        self._stopped_at = inf
        self.start(timeout_s)

    def start(self, left_s: float) -> None:
        """Let it expire after this time."""
        self._due_at, self._stopped_at = self._loop.time() + left_s, inf
        self._handle = self._loop.call_later(left_s, self._fire)

    def left_s(self) -> float:
        """The time until it expires; negative afterwards. Any thread may ask."""
        return self._due_at - min(self._loop.time(), self._stopped_at)

    def _fire(self) -> None:
        self._handle, self._due_at = None, -inf
        self._expire()

    def stop(self) -> None:
        """Keep it from expiring."""
        if self._handle is not None:
            self._handle.cancel()
            self._handle, self._stopped_at = None, self._loop.time()


_TIMER: ContextVar[CallTimer | None] = ContextVar("allsource.call_timer", default=None)
BLOCKING_DEADLINE: ContextVar[float | None] = ContextVar("allsource.blocking_deadline", default=None)
"""When the call of a blocking handler is overdue, by `time.monotonic`. Such a call has no timer."""


def handler_time_left_s() -> float | None:
    """The seconds until the running handler exceeds its `handler_timeout_s`, or 0.0 if it has. Pass them as
    the timeout of the handler's own calls. Returns None outside a handler, and if it has no timeout.

    It also works in the handler's tasks and in `asyncio.to_thread`. For another thread, pass the value.
    """
    if (deadline := BLOCKING_DEADLINE.get()) is not None:
        return max(0.0, deadline - time.monotonic())
    return None if (timer := _TIMER.get()) is None else max(0.0, timer.left_s())


def own_timer() -> CallTimer | None:
    """The timer of the call that the current task runs. A task that a handler has started has none."""
    timer = _TIMER.get()
    return timer if timer is not None and timer._task is asyncio.current_task() else None


@contextmanager
def untimed() -> Iterator[None]:
    """Surrounds a wait that the member imposes on the current task's call."""
    if (timer := own_timer()) is None or timer._handle is None:
        yield
        return
    timer.stop()
    try:
        yield
    finally:
        timer.start(timer.left_s())


class RunningCalls:
    """The calls of one run of a member. Threads change the dictionaries, so readers copy them."""

    def __init__(
        self, options: Options, handler: object, database: Database, probe_store: ProbeStore
    ) -> None:
        self._options, self._database, self._probe_store = options, database, probe_store
        self.coroutines: dict[HandlerCall, Awaitable[object]] = {}
        """The member adds and removes each call itself, because a wrapper would slow short handlers."""
        self._threads: CallThreads = getattr(handler, "__threads__", {})
        self._package = str(getattr(handler, "__module__", "")).partition(".")[0]
        self.cancels = options.handler_timeout_s is not None and not hasattr(handler, "__threads__")
        """Whether the member must await its calls through `with_timeout`."""
        self._cancelled_at: dict[HandlerCall, float] = {}
        self._context = copy_context()
        self.probes: set[asyncio.Task[Probed]] = set()
        """The member cancels them at the end of its run."""

    async def with_timeout(self, call: HandlerCall) -> None:
        """Await a call and its result. After the timeout, raises `HandlerTimeout` even if it returns."""
        loop, timeout_s = asyncio.get_running_loop(), self._options.handler_timeout_s
        assert timeout_s is not None
        began, requests = loop.time(), Durations()
        timeouts: list[HandlerTimeout] = []

        def expire() -> None:
            was_late = requests.longest_s >= min(LATE_S, timeout_s / 2)
            probe = loop.create_task(self._probe(began, was_late=was_late), context=self._context.copy())
            self.probes.add(probe)
            probe.add_done_callback(self.probes.discard)
            timeouts.append(HandlerTimeout(self._exceeded(call)))
            timeouts[0].probe = probe
            self._cancelled_at[call] = time.monotonic()
            limit.reschedule(began)

        timer = CallTimer(timeout_s, expire)
        limit, token = timer.limit, _TIMER.set(timer)
        try:
            with requests.recording():
                async with limit:
                    if (result := await self.coroutines[call]) is not None:
                        self.coroutines[call] = work = finish(result)
                        await work
        except Exception as error:
            if not limit.expired() or isinstance(error, Park | RetryAfter | PartitionLost):
                raise
            raise timeouts[0] from error
        finally:
            timer.stop()
            self._cancelled_at.pop(call, None)
            _TIMER.reset(token)
        if limit.expired():
            raise timeouts[0]

    async def _probe(self, began: float, *, was_late: bool) -> Probed:
        now = asyncio.get_running_loop().time
        late_at = now() + LATE_S
        if not self._options.waits_for_store:
            return Probed(None, await self._database.was_late_since(began))
        refusal, is_late = await asyncio.gather(self._probe_store(), self._database.was_late_since(began))
        return Probed(refusal, was_late or is_late or now() >= late_at)

    async def report_overdue(self, partition: int, reports: RetryReports) -> None:
        """Show the partition's overdue calls in the group's state, until cancelled."""
        while (timeout_s := self._options.handler_timeout_s) is not None:
            await asyncio.sleep(POLL_S)
            if call := self._overdue(partition, timeout_s):
                text = f"{self._exceeded(call)}, and still runs. If it does not return, restart the worker"
                LOG.get().error("group %s: at %s, %s", self._options.group, _subject_of(call), text)
                with reports.overdue(text, call.events):
                    while call in self._threads or call in self._cancelled_at:  # noqa: ASYNC110
                        await asyncio.sleep(POLL_S)

    def _overdue(self, partition: int, timeout_s: float) -> HandlerCall | None:
        ends = {call: began + timeout_s for call, (_, began) in self._threads.copy().items()}
        ends.update({call: at + POLL_S for call, at in self._cancelled_at.items()})
        late = (call for call, end in ends.items() if end <= time.monotonic())
        return next((call for call in late if call.events[0].partition == partition), None)

    async def wait_for_threads(self, events: Sequence[Event], given_up: asyncio.Event) -> None:
        """Wait while a thread of an earlier claim still handles one of these events."""
        places = {(event.partition, event.position) for event in events}
        while not given_up.is_set() and any(
            (event.partition, event.position) in places
            for call in self._threads.copy()
            for event in call.events
        ):
            await pause(POLL_S, given_up)

    def describe(self, partition: int) -> str:
        """A clause about the partition's oldest call, for the log; empty if it has none."""
        for call in (*self._threads.copy(), *self.coroutines.copy()):
            if call.events[0].partition == partition:
                return f"; the call for {_subject_of(call)} waits{self._place_of(call)}"
        return ""

    def _exceeded(self, call: HandlerCall) -> str:
        return f"the call has exceeded handler_timeout_s={self._options.handler_timeout_s:g}" + (
            self._place_of(call)
        )

    def _place_of(self, call: HandlerCall) -> str:
        """The application's lines, from the handler to the one that waits. A greenlet has none."""
        if (thread := self._threads.get(call)) is None:
            frames = list(_frames_of(self.coroutines.get(call)))
        else:
            innermost = sys._current_frames().get(thread[0])
            frames = [frame for frame, _ in traceback.walk_stack(innermost)][::-1] if innermost else []
        frames = [frame for frame in frames if _package_of(frame) not in _OWN_MODULES]
        lines = [
            f"{frame.f_code.co_filename}:{frame.f_lineno} in {frame.f_code.co_name}"
            for frame in list(filter(self._is_of_application, frames)) or frames
        ]
        if len(lines) > OUTER_FRAMES + INNER_FRAMES:
            lines[OUTER_FRAMES:-INNER_FRAMES] = ["..."]
        return f" at {' > '.join(lines)}" if lines else ""

    def _is_of_application(self, frame: FrameType) -> bool:
        """The handler's package can be installed among the libraries."""
        is_installed = any(each in frame.f_code.co_filename for each in ("site-packages", "dist-packages"))
        return not is_installed or _package_of(frame) == self._package


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", "")).partition(".")[0]


def _frames_of(coroutine: Any) -> Iterator[FrameType]:
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        yield frame
        coroutine = coroutine.cr_await


def _subject_of(call: HandlerCall) -> str:
    first, count = named(call.events[0]), len(call.events)
    return first if count == 1 else f"a batch of {count} events from {first}"
