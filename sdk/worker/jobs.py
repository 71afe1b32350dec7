"""The tasks of running jobs, and their graceful stop, in a worker or in an application's process."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from allsource.worker.targets import Job


class JobTasks:
    """Starts the jobs. `on_failure` gets a summary, the error and its job, and `on_end` each job whose
    `run` has ended."""

    def __init__(
        self,
        jobs: list[Job],
        on_failure: Callable[[str, BaseException, Job], None],
        on_end: Callable[[Job], None],
    ) -> None:
        self._on_failure, self._on_end, self._is_cancelled = on_failure, on_end, False
        self._running = [(job, asyncio.create_task(self._run(job))) for job in jobs]
        self._tasks = [task for _, task in self._running]

    async def stop(self, limit: Awaitable[object]) -> list[str]:
        """Let the jobs finish their work in progress, until `limit` ends. Returns those that still run."""
        self._tasks += [asyncio.create_task(self._stop(job)) for job in self.running]
        either: list[asyncio.Future[Any]] = [
            asyncio.ensure_future(limit),
            asyncio.ensure_future(asyncio.wait(self._tasks)),
        ]
        try:
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for each in either:
                each.cancel()
        return [job.name for job in self.running]

    @property
    def running(self) -> list[Job]:
        """The jobs whose `run` has not returned."""
        return [job for job, task in self._running if not task.done()]

    @property
    def have_ended(self) -> bool:
        """Whether every `run` and every `stop` has returned."""
        return all(task.done() for task in self._tasks)

    async def cancel(self, timeout_s: float | None = None) -> None:
        """Cancel what still runs, and wait for its end."""
        self._is_cancelled = True
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks, timeout=timeout_s)

    async def _run(self, job: Job) -> None:
        try:
            await job.run()
        except (Exception, SystemExit) as error:
            self._on_failure("a job failed", error, job)
        except asyncio.CancelledError as error:
            if not self._is_cancelled:
                self._on_failure("a job failed", error, job)
            raise
        finally:
            self._on_end(job)

    async def _stop(self, job: Job) -> None:
        try:
            await job.stop()
        except Exception as error:
            self._on_failure("a job could not be stopped", error, job)
