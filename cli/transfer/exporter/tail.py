"""`allsource tail`: prints the latest events and, with `-f`, new ones."""

import asyncio
import os
import stat
import sys
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from typing import NamedTuple

import click

from allsource.cli.event_text.show import event_json, event_line, partition_line, stream_line, tag_line
from allsource.cli.loop import run_loop
from allsource.cli.options import PREFIX, TAG, start_of
from allsource.cli.output import echo, note
from allsource.cli.readable import readable_prefix
from allsource.cli.targets import Target, target_options
from allsource.cli.transfer.exporter.newest import before_newest, newest_events
from allsource.cli.transfer.exporter.selection import EndPositions, subscribed, type_options
from allsource.cli.transfer.progress import reporting_outages
from allsource.client import Client, Event
from allsource.common.subscriptions.subscription import Start
from allsource.storage.model.printable import pluralize
from allsource.storage.model.reads.subscriptions import Selection, selection_of
from allsource.storage.platform import IS_POSIX

LAST = 10
"""How many events are shown by default."""
LAST_MAX = 10_000
"""The limit for `-n`, because the events are sorted in memory."""

_EXAMPLES = """
\b
Examples:
  allsource tail order-1
  allsource tail -f --prefix order- --type OrderPaid
  allsource tail --from 2026-01-31T12:00:00Z --json
"""


@click.command(epilog=_EXAMPLES)
@target_options
@click.argument("stream", required=False)
@click.option("--tag", type=TAG, help="Events of all streams with this {tag}.")
@click.option("--partition", type=click.IntRange(0), help="Events of this partition.")
@click.option(
    "--prefix", type=PREFIX, multiple=True, help="Events of streams with this prefix; repeatable."
)
@type_options
@click.option(
    "-n", "last", type=click.IntRange(0, LAST_MAX), help=f"Start with the last N events. [default: {LAST}]"
)
@click.option(
    "--from",
    "from_",
    metavar="start|end|TIME",
    help="Start at this point instead. A date, or a time without a zone, is in UTC.",
)
@click.option("--after", metavar="CURSOR", help="Resume where an earlier `tail` stopped.")
@click.option("-f", "--follow", is_flag=True, help="Keep printing new events until Ctrl-C.")
@click.option("--ordered", is_flag=True, help="Merge the partitions, with every cause before its effects.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")
def tail(  # noqa: PLR0913, PLR0917
    target: Target,
    stream: str | None,
    tag: str | None,
    partition: int | None,
    prefix: tuple[str, ...],
    types: tuple[str, ...],
    not_types: tuple[str, ...],
    last: int | None,
    from_: str | None,
    after: str | None,
    follow: bool,
    ordered: bool,
    as_json: bool,
) -> int:
    """Print the latest events, or follow new ones.

    Select a STREAM, a tag, a partition or a prefix; the default is all events. The events of one partition,
    and so of one stream or tag, are printed in order. Different partitions are interleaved, unless
    --ordered merges them. If a node fails, the command continues on another node without missing or
    repeating an event.

    With -f, --from or --after, the command prints a cursor to standard error when it exits. Pass that
    cursor to --after to resume.
    """
    if sum(option is not None for option in (last, from_, after)) > 1:
        raise click.UsageError("pass only one of -n, --from and --after")
    if last is None and from_ is None and after is None:
        last = LAST
    begin = Begin(last, start_of(from_), after or "")
    selection = selection_of(stream, tag, partition, prefix or None, types, not_types, ordered=ordered)
    command = Tail(selection, shown_as(selection, as_json=as_json), follow=follow)
    try:
        run_loop(command.run(target, begin))
    except KeyboardInterrupt:
        # Ctrl-C is the normal end of --follow, once it has started.
        if not (follow and command.cursor):
            raise
    if follow or begin.last is None:
        note(f"go on with --after {command.cursor}")
    return 0


class Begin(NamedTuple):
    """Where to start: with the `last` N events, at `start`, or after the cursor `after`."""

    last: int | None
    start: Start
    after: str


def shown_as(selection: Selection, *, as_json: bool) -> Callable[[Event], str]:
    """Choose the line format, whose first column depends on what is selected."""
    if as_json:
        return event_json
    if selection.stream:
        return event_line
    if selection.tag:
        return tag_line
    return stream_line if selection.partition < 0 else partition_line  # negative: none is selected


class Tail:
    """One run of `tail`. `cursor` points after the last printed event; it is empty before the start."""

    def __init__(self, selection: Selection, show: Callable[[Event], str], *, follow: bool) -> None:
        self.cursor = ""
        self._selection = selection
        self._show = show
        self._follow = follow

    async def run(self, target: Target, begin: Begin) -> None:
        client = target.connect()
        if self._follow:
            # Without nodes, fail if the store has moved, instead of waiting for events forever.
            client._database_use = "follow"
            if target.is_embedded:
                note("allsource: warning: while this runs, no other process can append to the directory")
        async with client, _until_output_closes():
            if self._selection.stream and not self._follow:
                await client.stream_info(self._selection.stream)  # raises if the stream is missing
            selection = self._selection
            if not (selection.stream or selection.tag or selection.prefix or selection.partition >= 0):
                self._selection = selection._replace(prefix=await readable_prefix(client))
            now = await EndPositions.of(client, self._selection)
            if begin.last is not None and self._selection.ordered:
                begin = begin._replace(after=await before_newest(client, self._selection, now, begin.last))
            elif begin.last is not None:
                self._print(await newest_events(client, self._selection, now, begin.last))
                begin, self.cursor = begin._replace(after=now.cursor), now.cursor
                if not self._follow:
                    return
            await self._continue(client, begin, now)

    async def _continue(self, client: Client, begin: Begin, now: EndPositions) -> None:
        """Print events from `begin` up to `now`, or indefinitely when following."""
        events = subscribed(client, self._selection, after=begin.after, start=begin.start)
        events.counts_all_deleted = False  # "passed over" need not count deleted snapshots
        # A subscription checks that no restore has invalidated its cursor. One from `before_newest` lacks
        # the data for that check, and does not need it, because it was just computed.
        events.trusts_cursor = begin.last is not None and self._selection.ordered
        async with events:
            self.cursor = events.cursor
            events.on_waiting = lambda partitions: None  # `reporting_outages` prints the warning
            if not self._follow and not now.missing(self.cursor):  # the cursor has already reached `now`
                return
            async with reporting_outages(events):
                async for batch in events.batches():
                    if batch.deleted:
                        note(f"passed over {pluralize(batch.deleted, 'deleted event')}")
                    self._print(batch.events)
                    self.cursor = batch.cursor
                    if not self._follow and not now.missing(self.cursor):
                        return

    def _print(self, events: Iterable[Event]) -> None:
        if lines := "\n".join(map(self._show, events)):
            echo(lines)


@asynccontextmanager
async def _until_output_closes() -> AsyncIterator[None]:
    """Raise `BrokenPipeError` as soon as the output pipe is closed, without waiting for the next event."""
    task, loop = asyncio.current_task(), asyncio.get_running_loop()
    assert task is not None
    pipe = _pipe_of_output()
    if pipe is None:
        yield
        return
    is_closed = False

    def end() -> None:
        nonlocal is_closed
        is_closed = True
        loop.remove_reader(pipe)
        task.cancel()

    loop.add_reader(pipe, end)  # a write end is readable only once the reader has closed
    try:
        yield
    except asyncio.CancelledError:
        if not is_closed:
            raise
        task.uncancel()
        raise BrokenPipeError from None
    finally:
        loop.remove_reader(pipe)


def _pipe_of_output() -> int | None:
    """The file descriptor of standard output if it is a pipe that the loop can watch."""
    if not IS_POSIX:
        return None
    try:
        output = sys.stdout.fileno()
        return output if stat.S_ISFIFO(os.fstat(output).st_mode) else None
    except OSError, ValueError:  # closed, or replaced by an object without a descriptor
        return None
