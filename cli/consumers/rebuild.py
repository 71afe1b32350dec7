"""`allsource rebuild`: empties a read model, and handles its events again."""

import asyncio
import sys
import traceback
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack, ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

import click

from allsource.cli.consumers.group_waits import TIMEOUT_MAX_S, with_progress
from allsource.cli.consumers.skips import read_skips, skip_lines
from allsource.cli.loop import run_loop
from allsource.cli.options import NOTHING_CHANGED, confirm, dry_run_option, yes_option
from allsource.cli.output import note, say, to_type
from allsource.cli.targets import name_store_of
from allsource.client import AllsourceError, Client, GroupState, HandlerFailed
from allsource.client.blocking import BlockingConsumer
from allsource.client.client import without_maintenance
from allsource.client.consuming.consumer import access_of, attended, options_of
from allsource.client.read_models.rebuild import check_no_gaps, table_and_clear
from allsource.storage.concurrency.threads import in_own_thread
from allsource.storage.groups.group_records import read_definition
from allsource.storage.model.arguments import is_async
from allsource.storage.model.printable import printable
from allsource.storage.model.stream_names.group_filter import GroupFilter
from allsource.worker.targets import Job, imported, load, start

_POLL_S, _STUCK_POLL_S = 0.2, 2.0


@click.command()
@click.argument("target", metavar="MODULE:NAME")
@click.option(
    "--clear",
    metavar="MODULE:FUNCTION",
    help="Your function that takes a connection, deletes the read model's rows and does not commit."
    " Default: the `clear` of `read_model`.",
)
@click.option("--group", metavar="NAME", help="The group to rebuild, if NAME gives several.")
@click.option(
    "--skip-deleted", is_flag=True, help="Accept the present gaps: deleted events that the group selects."
)
@dry_run_option("the group that would be rebuilt")
@yes_option
def rebuild(
    target: str, *, clear: str | None, group: str | None, skip_deleted: bool, dry_run: bool, yes: bool
) -> int:
    """Empty a read model, and build it again.

    MODULE:NAME is a consumer with a table, or anything else that `allsource worker` accepts. One
    transaction calls the `clear` function and moves the group to the beginning. The command then runs the
    consumer, beside any running workers, until the group has caught up. Readers see a partial read model
    until then.

    The exit status is 1 if the handler fails or an event is parked.
    """
    if (here := str(Path.cwd())) not in sys.path:
        sys.path.insert(0, here)
    if not (yes or dry_run):
        means = "its own `clear`" if clear is None else printable(clear)
        confirm(f"Empty the read model of {printable(target)} with {means}, and rebuild it?")
    try:
        with ExitStack() as stack:
            loaded = load(target, stack)
            function = None if clear is None else imported(clear)
            run_loop(_rebuild(loaded, function, group, skip_deleted=skip_deleted, dry_run=dry_run))
    except AllsourceError, click.ClickException:
        raise
    except Exception as error:  # of the application's code, so it must not be reported as a bug here
        note(traceback.format_exc().rstrip())
        raise click.ClickException(f"the rebuild has failed: {error!r}") from error
    return 0


async def _rebuild(
    loaded: list[Job], clear: Any, group: str | None, *, skip_deleted: bool, dry_run: bool
) -> None:
    async with AsyncExitStack() as stack:
        job = _chosen(await start(loaded, stack, partial(_leave_timers, only_reads=dry_run)), group)
        assert job.consumer is not None
        access, options = access_of(job.consumer), options_of(job.consumer)
        if isinstance(client := access.store, Client):
            name_store_of(client)
        if clear is None and options.clear is None and options.table is not None:
            raise click.UsageError(
                f"group {job.name} declares no `clear`: pass one to `read_model`, or use --clear"
            )
        table_and_clear(options, clear)
        if options.clear is not None and clear not in (None, options.clear):
            note(f"--clear replaces the `clear` that group {job.name} declares")
        if options.stops_at_gaps and not skip_deleted:
            await _in_loop_of(job.value, check_no_gaps(access, options, "pass --skip-deleted"))
        if dry_run:
            say(f"group {job.name} would be emptied and rebuilt")
            if skips := await _in_loop_of(job.value, read_skips(access, job.name)):
                say("it would get its skipped events again; if the handler failed at them, fix it first")
                for line in skip_lines(skips):
                    say(line)
            say(NOTHING_CHANGED)
            return
        stored = await _in_loop_of(job.value, read_definition(access.store, job.name))
        await _call(job.value.rebuild, clear, on_deleted="skip" if skip_deleted else None)
        if stored.filter is not None and not stored.filter.covers(options_of(job.consumer).filter):
            note(
                f"replace the workers with the former filter ({stored.filter}); a restart would restore it"
            )
        advice = f"its workers continue; wait for them with `{to_type('groups', 'wait', job.name)}`"
        note(f"group {job.name} starts from the beginning. If this command ends early, {advice}")
        with attended(job.consumer):
            await _run_until_caught_up(job.value, job.name, options_of(job.consumer).filter)
        say(f"group {job.name} is rebuilt")


def _leave_timers(job: Job, *, only_reads: bool) -> None:
    """Keep a client that this command opens from firing a database's timers."""
    if job.consumer is not None and isinstance(client := access_of(job.consumer).store, Client):
        without_maintenance(client, only_reads=only_reads)


async def _in_loop_of[T](consumer: Any, work: Coroutine[Any, Any, T]) -> T:
    if not isinstance(consumer, BlockingConsumer):
        return await work
    try:
        return await in_own_thread(partial(consumer._thread.wait, work))
    finally:
        consumer._threads.close()


def _client_of(consumer: Any) -> Any:
    return consumer._client if isinstance(consumer, BlockingConsumer) else access_of(consumer).store


def _chosen(jobs: list[Job], group: str | None) -> Job:
    """The consumer to rebuild. Only `group` chooses among several, because `clear` fits only one."""
    consumers = {job.name: job for job in jobs if job.consumer is not None}
    if not consumers:
        raise click.UsageError("the target gives no consumer")
    if group is None and len(consumers) == 1:
        (group,) = consumers
    if group not in consumers:
        raise click.UsageError(f"pass --group with one of the target's groups: {', '.join(consumers)}")
    return consumers[group]


async def _run_until_caught_up(consumer: Any, name: str, wanted: GroupFilter) -> None:
    group = _client_of(consumer).group(name)

    async def caught_up() -> None:
        # Until the consumer has stored a new filter, the wait would pass over the events that only it has.
        while True:
            stored = (await _call(group.state)).filter
            if stored is None or stored.covers(wanted):
                break
            await asyncio.sleep(_POLL_S)
        await _call(group.caught_up, timeout_s=TIMEOUT_MAX_S)

    running, waiting = asyncio.create_task(_call(consumer.run)), asyncio.create_task(caught_up())

    stuck = asyncio.create_task(_until_a_worker_waits(partial(_call, group.state)))

    async def either() -> None:
        await asyncio.wait([running, waiting, stuck], return_when=asyncio.FIRST_COMPLETED)

    try:
        await with_progress(either(), partial(_call, group.state))
    finally:
        is_finished, is_stuck = waiting.done(), stuck.done()
        waiting.cancel()
        stuck.cancel()
        consumer.stop()
        await running
    if is_stuck and not is_finished:
        raise HandlerFailed(
            f"a worker waits at an event, and the rebuild continues after it: {stuck.result()}"
        )
    if not is_finished:
        raise click.ClickException(f"the consumer was stopped before group {name} had caught up")
    waiting.result()


async def _until_a_worker_waits(read_state: Callable[[], Awaitable[GroupState]]) -> str:
    """Return the error of an event at which another member waits with `poison="wait"`. A failure without a
    retry may be from before the rebuild, or its worker has left the partition to this command."""
    while True:
        await asyncio.sleep(_STUCK_POLL_S)
        with suppress(AllsourceError):  # the wait itself reports an error that lasts
            state = await read_state()
            retried = {(each.partition, each.position) for each in state.retries}
            for failure in state.failures:
                if failure.position and (failure.partition, failure.position) in retried:
                    return failure.error


async def _call(method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    """Call a method of the asynchronous or the blocking API."""
    call = partial(method, *arguments, **options)
    return await (call() if is_async(method) else in_own_thread(call))
