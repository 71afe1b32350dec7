"""Runs jobs until a signal arrives or one of them ends, and then stops all of them within a bound.

The stop has three steps. `stop()` lets each job finish its work in progress. After the timeout, or at a
second signal, the jobs are cancelled. If the process still runs `EXIT_S` later, because a handler blocks
the event loop or a cleanup hangs, a thread ends it. That bound also holds after `run_worker`
has returned, while Python waits for the application's threads.

One stop often arrives twice: a terminal or systemd signals all processes, and a wrapper such as `uv run`
forwards its own signal as well. So a signal only counts as the second after `SAME_STOP_S`.
"""

import asyncio
import math
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, contextmanager, suppress
from queue import Empty, SimpleQueue
from typing import Literal

from structlog.typing import FilteringBoundLogger

from allsource.config.schema import LogSettings
from allsource.config.values import Period
from allsource.storage.concurrency.event_loop import new_event_loop
from allsource.storage.model.arguments import describe_value, seconds
from allsource.storage.model.errors import AllsourceError, InvalidRequest
from allsource.worker.blocked_loop import BLOCKED_S, StopRecorder
from allsource.worker.health import health_address, reasons_of, serving
from allsource.worker.jobs import JobTasks
from allsource.worker.log import worker_log
from allsource.worker.metrics import WorkerMetrics
from allsource.worker.relays import relay_beside
from allsource.worker.signals import caught
from allsource.worker.targets import Job, load, start

STOP_TIMEOUT_S = 20.0
"""With `EXIT_S`, less than the 30 seconds that Kubernetes allows by default."""
EXIT_S = 5.0
EXIT_MIN_S = 1.0
"""The time that Python gets at least to exit by itself."""
SAME_STOP_S = 1.0
LINGER_S = 0.5
"""The signals stay caught for this long after the first. Its copy would kill a process that is exiting, and
`uv run` sends that of SIGINT 0.2 seconds later."""
FAILED = 1


def run_worker(
    targets: Sequence[object],
    *,
    relay: str | None = None,
    health: str | None = None,
    stop_timeout_s: float = STOP_TIMEOUT_S,
    log_format: Literal["console", "json"] = "console",
    log_level: Literal["debug", "info", "warning", "error"] = "info",
) -> int:
    """Run consumers until SIGTERM, SIGINT or SIGHUP, or until one of them ends. Call it in the main thread.

    A target is `"module:name"`, or what that may name: an object with `run()` and `stop()`, a list, or a
    factory. `health` is the `[HOST:]PORT` of the health endpoint. The log goes to standard error.
    `relay` is the URL of an outbox, whose `Relay` then runs too, with the client of the first consumer.

    Returns the exit status: 0 after a graceful stop, and 1 if a consumer or the start has failed, or the
    stop took longer than `stop_timeout_s`. If even cancelled consumers do not end, it ends the process.
    Raises `InvalidRequest` for a wrong argument or target.
    """
    if isinstance(targets, str) or not targets:
        raise InvalidRequest(f"a worker needs a list of targets, not {describe_value(targets)}")
    if log_format not in ("console", "json") or log_level not in ("debug", "info", "warning", "error"):
        raise InvalidRequest(f"there is no log format {log_format!r} with the level {log_level!r}")
    seconds("stop_timeout_s", stop_timeout_s, 86_400)
    address = None if health is None else health_address(health)
    name = f"{socket.gethostname()}-{os.getpid()}"
    with worker_log(LogSettings(log_format, log_level), name) as (log, attach_log):
        worker = _Worker(log, attach_log, address, stop_timeout_s, relay)
        try:
            worker.run(targets)
        except InvalidRequest:
            raise
        except (Exception, SystemExit) as error:  # asyncio lets a handler's SystemExit end the loop
            worker.fail("the worker failed", error)
        log.info("worker stopped", status=worker.status)
        return worker.status


class _Worker:
    def __init__(
        self,
        log: FilteringBoundLogger,
        attach_log: Callable[[], None],
        address: tuple[str, int] | None,
        timeout_s: float,
        relay: str | None,
    ) -> None:
        self.status = 0
        self._relay, self._attach_log = relay, attach_log
        self._log, self._address, self._timeout_s = log, address, timeout_s
        self._jobs: list[Job] = []
        self._exit_at: float | None = None
        self._signalled_at = -math.inf
        """When the first signal arrived."""
        self._loop = new_event_loop()
        self._stop, self._abort = asyncio.Event(), asyncio.Event()
        self._requests: SimpleQueue[str | None] = SimpleQueue()
        """The reasons to stop, and None at the end. A signal handler may use this kind of queue."""

    def run(self, targets: Sequence[object]) -> None:
        # The stack ends last, because its factories have begun first.
        with (
            self._watched(),
            ExitStack() as stack,
            asyncio.Runner(loop_factory=lambda: self._loop) as runner,
        ):
            loaded = [job for target in targets for job in load(target, stack)]
            runner.run(self._serve(loaded))

    def fail(self, what: str, error: BaseException, **facts: object) -> None:
        self.status = FAILED
        if isinstance(error, AllsourceError):  # only the traceback of the application's code helps
            self._log.error(what, **facts, error=error.message, code=error.code, exc_info=error.__cause__)
        else:
            self._log.error(what, **facts, error=repr(error), exc_info=error)

    # -- in the event loop

    async def _serve(self, loaded: list[Job]) -> None:
        metrics = WorkerMetrics()
        async with AsyncExitStack() as stack:
            if self._address is not None:
                await stack.enter_async_context(serving(self._address, self._reasons, metrics.page))
            try:
                if await self._start(loaded, stack):
                    if self._address is not None:
                        metrics.watch(self._jobs)
                        stack.push_async_callback(metrics.close)
                    await self._run_jobs()
            finally:
                self._requests.put("")  # bounds the cleanup

    async def _start(self, loaded: list[Job], stack: AsyncExitStack) -> bool:
        """Returns False if a stop came first. The factories run in this task, which also ends them."""

        async def interrupt() -> None:
            await self._stop.wait()
            limit.reschedule(0)

        try:
            async with asyncio.timeout(None) as limit:
                interrupting = asyncio.create_task(interrupt())
                try:
                    self._jobs = await start(loaded, stack)
                    if self._relay is not None:
                        self._jobs.append(relay_beside(self._jobs, self._relay))
                finally:
                    interrupting.cancel()
                    self._attach_log()
        except TimeoutError:
            if not limit.expired():
                raise
        return not self._stop.is_set()

    async def _run_jobs(self) -> None:
        def on_failure(what: str, error: BaseException, job: Job) -> None:
            self.fail(what, error, job=job.name)

        tasks = JobTasks(self._jobs, on_failure, lambda job: self._requests.put(f"{job.name} has ended"))
        address = {} if self._address is None else {"health": "{}:{}".format(*self._address)}
        self._log.info("worker started", jobs=[job.name for job in self._jobs], **address)
        await self._stop.wait()
        late = await tasks.stop(self._abort.wait())
        if not tasks.have_ended:
            self.status = FAILED
            self._log.error("cancelling the work in progress, which will be repeated", jobs=late)
            await tasks.cancel()

    def _reasons(self) -> list[str]:
        if self._stop.is_set():
            return ["the worker is stopping"]
        return reasons_of(self._jobs) if self._jobs else ["the worker is starting"]

    # -- outside it, so that a blocked loop does not lift the bound

    @contextmanager
    def _watched(self) -> Iterator[None]:
        watching = threading.Thread(target=self._watch, name="worker-stop", daemon=True)
        with caught(self._on_signal):
            watching.start()
            try:
                yield
            finally:
                self._requests.put(None)
                watching.join()
                if _holding_threads():
                    threading.Thread(target=self._bound_exit, name="worker-exit", daemon=True).start()
                time.sleep(max(0.0, self._signalled_at + LINGER_S - time.monotonic()))

    def _on_signal(self, name: str) -> None:
        now = time.monotonic()
        if self._signalled_at == -math.inf:
            self._signalled_at = now
        elif now < self._signalled_at + SAME_STOP_S:
            return
        self._requests.put(name)

    def _watch(self) -> None:
        if (reason := self._requests.get()) is None:
            return
        if reason:
            self._log.info("worker stopping", reason=reason)
        self._set(self._stop)
        recorder = StopRecorder(self._jobs)
        timer = threading.Timer(BLOCKED_S, recorder.start)
        timer.daemon = True
        timer.start()
        self._bound_stop(reason, recorder)
        timer.cancel()

    def _bound_stop(self, reason: str, recorder: StopRecorder) -> None:
        if self._ends_within(self._timeout_s, ("SIGTERM", "SIGINT") if reason.startswith("SIG") else ()):
            return
        try:
            recorder.start()
        except Exception as error:  # the bound must hold, even if no thread can start
            self.fail("the stop was not recorded", error)
        self._set(self._abort)
        self._exit_at = time.monotonic() + EXIT_S
        if not self._ends_within(EXIT_S, ()):
            self._log.critical("exiting, because cancelled work or a cleanup does not end")
            os._exit(FAILED)
        # A blocking handler may still run, and then its member has not left.
        recorder.join(self._exit_at - EXIT_MIN_S - time.monotonic())

    def _bound_exit(self) -> None:
        """End a process that is exiting, and waits for a thread. A program that goes on is left alone."""
        left_s = EXIT_S if self._exit_at is None else self._exit_at - time.monotonic()
        time.sleep(max(left_s, EXIT_MIN_S))
        # While Python joins the threads of executors, the main thread still counts as alive.
        is_exiting = getattr(threading, "_SHUTTING_DOWN", False) or not threading.main_thread().is_alive()
        if is_exiting and (names := _holding_threads()):
            try:
                self._log.critical("exiting, because threads of the application do not end", threads=names)
            finally:
                os._exit(FAILED)

    def _ends_within(self, wait_s: float, unless: tuple[str, ...]) -> bool:
        """Whether the worker ends in this time, and before one of the signals `unless`."""
        end = time.monotonic() + wait_s
        with suppress(Empty):
            while (request := self._requests.get(timeout=max(0.0, end - time.monotonic()))) not in unless:
                if request is None:
                    return True
        return False

    def _set(self, event: asyncio.Event) -> None:
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(event.set)


def _holding_threads() -> list[str]:
    """The threads that Python waits for before it exits."""
    return [
        each.name for each in threading.enumerate() if not each.daemon and each != threading.main_thread()
    ]


def time_with_unit(text: str) -> float:
    """The seconds of a stop timeout such as `30s`. argparse's error quotes this function's name."""
    return Period(50, 86_400_000).parse(text) / 1000
