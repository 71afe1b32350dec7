"""Copies a read-only store with `export` and `import`, through a temporary file that has no name."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from io import BufferedReader
from tempfile import TemporaryFile

import click

from allsource.cli.event_text.records import Place, Record
from allsource.cli.output import say
from allsource.cli.targets import Target
from allsource.cli.transfer.export_format.lines import header_in, section_end_in
from allsource.cli.transfer.exporter.export import Export
from allsource.cli.transfer.importer.importing import Import
from allsource.cli.transfer.stream_state.timers import TIMER_LINES, InputTimers
from allsource.client import Client, InvalidRequest
from allsource.storage.model.printable import pluralize
from allsource.storage.model.reads.subscriptions import Selection


@asynccontextmanager
async def exported(database: Client) -> AsyncIterator[BufferedReader]:
    """An export of the whole store."""
    with TemporaryFile() as file:
        export = Export(Selection(), "beginning", {})
        # The user needs no note about ids that outlast a deletion, because `copy_events` keeps them.
        export.mentions_kept_ids = False
        await export.write_to(database, file)
        file.seek(0)
        with open(file.fileno(), "rb", closefd=False) as reader:  # noqa: ASYNC230
            yield reader


async def copy_events(
    file: BufferedReader, target: Target, *, has_same_partitions: bool, keeps_ids: bool = False
) -> None:
    """Import the events and deletions, with their times."""
    command = Import(
        again=False,
        behind=False,
        skip_timers=True,
        keep_times=True,
        sort=not has_same_partitions,  # times must not decrease where partitions merge
        keep_ids=keeps_ids or None,  # None is the default, whereas False means `--forget-ids`
    )
    try:
        with closing(command):
            await command.run(target, file)
    except InvalidRequest as error:
        raise click.ClickException(
            "the cluster has refused the copy. If the application has written to the cluster already, save"
            " those events with `allsource export`, abandon the move, and use a new cluster. The import"
            f" reports: {error.message}"
        ) from None
    command.report.print_differences()
    command.report.skipped_timers = 0  # `copy_timers` imports them later
    say(command.report.summary())


async def copy_timers(file: BufferedReader, cluster: Client) -> None:
    """Import only the timers, because the streams may have changed since `copy_events`."""
    file.seek(0)
    timers = InputTimers(header_in(file.readline().rstrip()), partial=False)
    # `events` tells the timer lists of several runs apart. This export has one run, so 0 will do.
    for number, line in enumerate(file, 2):
        if line.startswith(TIMER_LINES):
            timers.add(Record(line.rstrip(), Place(number)), events=0)
        elif end := section_end_in(line.rstrip()):
            timers.section_end(end)
    await timers.store(cluster, keep_times=True)
    say(f"{pluralize(timers.end(events=0), 'pending timer')} moved")
