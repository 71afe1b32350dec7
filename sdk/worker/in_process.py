"""Runs a worker's jobs beside an application, in its process. The application owns the log and the exit."""

import asyncio
import logging
import signal
import threading
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from functools import partial
from time import monotonic

from allsource.client.consuming.consumer import has_start
from allsource.common.blocking.forwarding import Blocking, blocking, in_loop
from allsource.storage.concurrency.loop_thread import LoopThread
from allsource.storage.concurrency.threads import in_own_thread
from allsource.storage.model.arguments import seconds
from allsource.storage.model.errors import InvalidRequest, Unavailable
from allsource.worker.blocked_loop import StopRecorder
from allsource.worker.blocks import TargetBlock
from allsource.worker.health import reasons_of
from allsource.worker.jobs import JobTasks
from allsource.worker.process import EXIT_S, STOP_TIMEOUT_S
from allsource.worker.relays import relay_beside
from allsource.worker.targets import Job, load, start

START_S = 10.0
"""How long the beginning of a block waits for a store that takes no writes."""
_POLL_S = 0.005
_log = logging.getLogger("allsource.worker")


def running(
    targets: object, *, relay: str | None = None, stop_timeout_s: float = STOP_TIMEOUT_S
) -> TargetBlock[Workers, BlockingWorkers]:
    """Run consumers, read models, schedules and relays in this process, during a block::

        @asynccontextmanager
        async def lifespan(app: FastAPI):
            async with client, running([totals, reminders]):
                yield

    Without asyncio, a plain `with` runs them in other threads::

        with running([totals, reminders]) as workers:
            workers.wait()  # or do the program's own work

    `targets` and `relay` are as in `run_worker`, but a single target needs no list. A `Client` that is not
    open yet is opened, and closed at the end. A group with `start="end"` gets all events of the block.
    If the store has not recorded that start within 10 s, entering the block raises `Unavailable`.

    The end of the block lets each job finish its work in progress. What is left after `stop_timeout_s` is
    cancelled, and repeated at the next start. A plain `with` in the main thread also ends at SIGTERM,
    unless the program handles that signal.

    A job that fails is logged to `allsource.worker`, and the others go on. `Workers.problems` names it, and
    the end of the block raises its error. Raises `InvalidRequest` for a wrong argument or target.
    """
    if targets in ((), []):
        raise InvalidRequest("running needs a consumer, a schedule or another target")
    run = partial(_running, relay=relay, timeout_s=seconds("stop_timeout_s", stop_timeout_s, 86_400))
    return _Block(run, targets, BlockingWorkers)


class Workers:
    """The jobs of a `running` block."""

    def __init__(self, jobs: list[Job]) -> None:
        self._jobs, self._has_ended = jobs, asyncio.Event()
        self._failed: list[str] = []
        self._errors: list[BaseException] = []
        """Those that have not been raised."""
        self._tasks = JobTasks(jobs, self._note_failure, lambda _: self._has_ended.set())

    def problems(self) -> list[str]:
        """Which jobs have failed, and which wait for their store, for a health check. It quotes no error,
        and is empty if all is well."""
        return [f"{name} has failed" for name in self._failed] + reasons_of(self._jobs)

    async def wait(self) -> None:
        """Wait until a job ends, and raise its error if it has failed."""
        await self._has_ended.wait()
        self._raise_failure()

    async def _started(self) -> None:
        """A new group with `start="end"` would miss the events that the application appends earlier."""
        deadline = monotonic() + START_S
        while late := [j.name for j in self._tasks.running if j.consumer and not has_start(j.consumer)]:
            if monotonic() >= deadline:
                raise Unavailable(
                    f"the store has not recorded the start of {', '.join(late)} within {START_S:g} s, and a"
                    ' new group with start="end" would miss events. Check the store and its disk'
                )
            await asyncio.sleep(_POLL_S)  # they may be in other threads

    def _note_failure(self, summary: str, error: BaseException, job: Job) -> None:
        _log.error("%s: %s", summary, job.name, exc_info=error)
        self._failed.append(job.name)
        self._errors.append(error)

    def _raise_failure(self) -> None:
        errors, self._errors = self._errors, []
        if errors:
            raise errors[0]

    async def _stop(self, timeout_s: float) -> None:
        try:
            late = await self._tasks.stop(asyncio.sleep(timeout_s))
            if not self._tasks.have_ended:
                _log.error("cancelling the work in progress of %s, which will be repeated", ", ".join(late))
        finally:
            if not self._tasks.have_ended:
                (recorder := StopRecorder(self._jobs)).start()
                await self._tasks.cancel(EXIT_S)
                await in_own_thread(partial(recorder.join, EXIT_S))


class BlockingWorkers(Blocking):
    """`Workers` without `await`, which a plain `with` gets from `running`."""

    def __init__(self, thread: LoopThread, workers: Workers) -> None:
        self._thread, self._target = thread, workers

    problems = in_loop(Workers.problems)
    wait = blocking(Workers.wait)


class _Block(TargetBlock[Workers, BlockingWorkers]):
    def _prepare(self, stack: ExitStack) -> None:
        def leave(number: int, _: object) -> None:
            signal.signal(number, signal.SIG_IGN)  # one stop often arrives twice
            raise SystemExit(128 + number)

        def restore() -> None:
            if signal.getsignal(signal.SIGTERM) in (leave, signal.SIG_IGN):
                signal.signal(signal.SIGTERM, signal.SIG_DFL)

        is_main = threading.current_thread() is threading.main_thread()
        if is_main and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
            signal.signal(signal.SIGTERM, leave)
            stack.callback(restore)


@asynccontextmanager
async def _running(targets: object, *, relay: str | None, timeout_s: float) -> AsyncIterator[Workers]:
    async with AsyncExitStack() as stack:
        jobs = await start(load(targets, stack), stack, disconnects=False)
        if relay is not None:
            jobs.append(relay_beside(jobs, relay))
        workers = Workers(jobs)
        try:
            await workers._started()
            yield workers
        finally:
            await workers._stop(timeout_s)
        workers._raise_failure()
