"""Finds the jobs that a worker's targets stand for. A job is any object with `run()` and `stop()`.

Modules are imported, and plain factories are called, before the event loop runs. They may therefore block,
and use libraries that refuse to work inside a loop, as Django's ORM does.
"""

import inspect
from annotationlib import Format
from collections.abc import Callable, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    contextmanager,
)
from importlib import import_module
from typing import Any, NamedTuple

from allsource.client import BlockingClient, Client, Consumer, Schedule
from allsource.client.blocking import BlockingConsumer, BlockingSchedule
from allsource.client.read_models.tables import rows_of
from allsource.storage.concurrency.threads import in_own_thread
from allsource.storage.model.arguments import describe_value, is_async
from allsource.storage.model.errors import InvalidRequest


class Job(NamedTuple):
    """A job, or an asynchronous factory of jobs, with its name in logs and health reports."""

    name: str
    value: Any

    @property
    def consumer(self) -> Consumer[Any] | None:
        """The member of a group, if the job is one."""
        value = self.value._consumer if isinstance(self.value, BlockingConsumer) else self.value
        return value if isinstance(value, Consumer) else None

    @property
    def schedule(self) -> Schedule | None:
        """The schedule, if the job is one."""
        value = self.value._schedule if isinstance(self.value, BlockingSchedule) else self.value
        return value if isinstance(value, Schedule) else None

    @property
    def store(self) -> object:
        """The asynchronous client of a consumer or a schedule, and otherwise None."""
        if self.consumer is not None:
            return self.consumer._access.store
        return None if self.schedule is None else self.schedule._client

    async def run(self) -> None:
        """Run the job, in a thread if it blocks."""
        await self._call(self.value.run)

    async def stop(self) -> None:
        """Let `run` finish its work in progress and return."""
        await self._call(self.value.stop)

    async def _call(self, method: Callable[[], object]) -> None:
        result = method() if is_async(self.value.run) else await in_own_thread(method)
        if inspect.isawaitable(result):
            await result


def load(target: object, stack: ExitStack | AsyncExitStack) -> list[Job]:
    """The jobs and asynchronous factories of a target. Raises `InvalidRequest` if it names none, and what
    the application's code raises. `stack` ends the factories that yield."""
    if isinstance(target, str):
        return list(_expand(target, imported(target), stack))
    return list(_expand(getattr(target, "__name__", type(target).__name__), target, stack))


async def start(
    loaded: list[Job],
    stack: AsyncExitStack,
    check: Callable[[Job], None] = lambda job: None,
    *,
    disconnects: bool = True,
) -> list[Job]:
    """Call the asynchronous factories, and open the clients that are not open. Raises as `load` does.
    `check` can refuse a job before its client connects. Unless it `disconnects`, a blocking client stays
    connected afterwards, for the application's own threads."""
    jobs: dict[int, Job] = {}
    for job in await _call_factories(loaded, stack):
        name = job.name if job.consumer is None else job.consumer._options.group
        name = name if job.schedule is None else job.schedule.stream
        if jobs.setdefault(id(job.value), new := Job(name, job.value)) is not new:
            raise InvalidRequest(f"the targets name {name} twice")
    for job in jobs.values():
        check(job)
        if job.consumer is not None and (rows := rows_of(job.consumer._options.table)):
            rows.driver.check_thread()
        await _open_client(job, stack, disconnects=disconnects)
    return list(jobs.values())


def imported(target: str) -> object:
    module, _, path = target.partition(":")
    if not all(part.isidentifier() for part in (*module.split("."), *path.split("."))):
        raise InvalidRequest(
            f"a target has the form MODULE:NAME, like shop.workers:billing, not {target!r}"
        )
    try:
        value: object = import_module(module)
    except ModuleNotFoundError as error:
        if not f"{module}.".startswith(f"{error.name}."):  # an import within the module has failed
            raise
        raise InvalidRequest(
            f"{target}: there is no module {error.name!r} in the current directory or on Python's path"
        ) from None
    for name in path.split("."):
        if not hasattr(value, name):
            raise InvalidRequest(f"{target}: module {module!r} has no attribute {path!r}")
        value = getattr(value, name)
    return value


def _is_job(value: object) -> bool:
    return not isinstance(value, type) and all(callable(getattr(value, n, None)) for n in ("run", "stop"))


def _expand(name: str, value: Any, stack: ExitStack | AsyncExitStack) -> Iterator[Job]:
    if isinstance(value, Client | BlockingClient):  # a context manager, but of no job
        raise _no_job(name, value)
    if isinstance(value, Job):
        yield value
    elif _is_job(value) or isinstance(value, AbstractAsyncContextManager):
        yield Job(name, value)
    elif isinstance(value, list | tuple) and value:
        for index, each in enumerate(value):
            yield from _expand(f"{name}[{index}]", each, stack)
    elif isinstance(value, AbstractContextManager):
        if (entered := stack.enter_context(value)) is value:
            raise _no_job(name, value)
        yield from _expand(name, entered, stack)
    elif not _takes_no_arguments(value):
        raise _no_job(name, value)
    elif is_async(value) and not inspect.isasyncgenfunction(value):
        yield Job(name, value)
    elif inspect.isasyncgenfunction(value):
        yield Job(name, asynccontextmanager(value)())
    else:
        made = contextmanager(value)() if inspect.isgeneratorfunction(value) else value()
        yield from [Job(name, made)] if inspect.isawaitable(made) else _expand(name, made, stack)


def _takes_no_arguments(value: Any) -> bool:
    try:
        inspect.signature(value, annotation_format=Format.STRING).bind()  # some cannot be evaluated
    except TypeError, ValueError:
        return False
    return True


def _no_job(name: str, value: object) -> InvalidRequest:
    return InvalidRequest(
        f"{name} gives {describe_value(value)}. A worker needs a consumer or another object with `run` and"
        " `stop`, a list of them, or a function without arguments that returns or yields them"
    )


async def _call_factories(loaded: list[Job], stack: AsyncExitStack) -> list[Job]:
    jobs = []
    for name, value in loaded:
        if _is_job(value):
            jobs.append(Job(name, value))
            continue
        if isinstance(value, AbstractAsyncContextManager):
            made = await stack.enter_async_context(value)
        else:
            made = await (value if inspect.isawaitable(value) else value())
        if made is value:
            raise _no_job(name, value)
        jobs += await _call_factories(list(_expand(name, made, stack)), stack)
    return jobs


async def _open_client(job: Job, stack: AsyncExitStack, *, disconnects: bool) -> None:
    client = job.store
    if isinstance(job.value, BlockingConsumer | BlockingSchedule):
        blocking = job.value._client
        if not disconnects:
            await in_own_thread(blocking._thread.connected)
        elif not blocking._thread.is_connected:  # not closed afterwards, because a module may share it
            stack.push_async_callback(in_own_thread, blocking._thread.disconnect)
            await in_own_thread(blocking.open)
    elif isinstance(client, Client) and client._dispatcher is None:
        await stack.enter_async_context(client)
