"""`allsource import`: appends the events of a file or a pipe to a running cluster."""

import codecs
import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from io import BufferedReader
from pathlib import Path
from typing import Any, get_args

import click

from allsource.cli.loop import run_loop
from allsource.cli.output import say
from allsource.cli.targets import Target, target_options
from allsource.cli.transfer.importer.following_groups import handle_again_option
from allsource.cli.transfer.importer.importing import Import
from allsource.cli.transfer.importer.options import Index
from allsource.cli.transfer.inputs.input_names import given_name
from allsource.cli.transfer.inputs.reading import FieldOptions, Reading
from allsource.client import InvalidRequest

_GC_THRESHOLD = 100_000


def _text_encoding(context: click.Context, option: click.Parameter, name: str | None) -> str | None:
    try:
        "a".encode(name or "utf-8")  # `codecs.lookup` alone would accept codecs that are not for text
    except LookupError:
        raise click.BadParameter(f"{name!r} is not a text encoding; one is windows-1252") from None
    return codecs.lookup(name).name if name else None


@click.command("import")
@target_options
@click.argument("file", type=click.Path(exists=True, dir_okay=False, allow_dash=True, path_type=Path))
@click.option(
    "--behind",
    is_flag=True,
    help="If a stream already has other events, append the file's events after them.",
)
@click.option(
    "--again",
    is_flag=True,
    help="Check every event, even in parts imported earlier. With --new-events, continue an input.",
)
@click.option(
    "--partial", is_flag=True, help="Accept an export that was filtered, split or cut on purpose."
)
@click.option(
    "--undelete", is_flag=True, help="Append deleted events again, with new versions and new ids."
)
@click.option(
    "--undelete-unverified",
    "unverified",
    is_flag=True,
    help="Like --undelete, also for events that an erasure may cover.",
)
@handle_again_option
@click.option("--skip-deleted", is_flag=True, help="Accept that the store has deleted events of the file.")
@click.option(
    "--assume-deleted",
    metavar="STREAM",
    multiple=True,
    help="Skip this stream's rows that may be deleted events. Implies --skip-deleted. Can end in *.",
)
@click.option("--assume-new", metavar="STREAM", multiple=True, help="Store them as new events.")
@click.option(
    "--new-events", is_flag=True, help="Store rows although their stream may have them under other ids."
)
@click.option(
    "--input-name",
    metavar="NAME",
    help="A name, such as a date, that tells this input's rows from equal ones. Implies --new-events.",
)
@click.option("--skip-edited", is_flag=True, help="Skip the rows whose ids are stored with other content.")
@click.option("--skip-timers", is_flag=True, help="Do not set the file's pending timers.")
@click.option("--keep-times", is_flag=True, help="Keep the events' original times. Needs the role admin.")
@click.option("--events", "under", metavar="KEY", help="The key that has the array of events.")
@click.option("--stream", metavar="FIELD", help="The field or column that names the stream.")
@click.option("--stream-name", metavar="NAME", help="The stream of all events, if no field names it.")
@click.option("--type", "type_", metavar="FIELD", help="The field or column that has the event type.")
@click.option(
    "--id",
    "id_field",
    metavar="FIELD",
    help="The field or column that identifies an event, so that inputs can overlap.",
)
@click.option(
    "--time", metavar="FIELD", help="The field or column that has the time. Implies --keep-times."
)
@click.option("--date", metavar="FIELD", help="The field or column that has the date, if --time lacks it.")
@click.option("--time-format", metavar="FORMAT", help="How --time is written, such as '%d.%m.%Y %H:%M'.")
@click.option(
    "--schema-version",
    metavar="N|FIELD",
    multiple=True,
    help="The schema version of the events that have none, or the field or column that has it. Repeat it"
    " to give both.",
)
@click.option("--sort", is_flag=True, help="Sort the whole input by time first. Implies --keep-times.")
@click.option(
    "--new-times", is_flag=True, help="Give the events the current time, although the input has times."
)
@click.option(
    "--unordered",
    is_flag=True,
    help="Accept versions that decrease or repeat. Store an export faster: effects may precede causes.",
)
@click.option(
    "--index",
    type=click.Choice(get_args(Index)),
    default="auto",
    help="Which ids to index, to recognize deleted events and handlers' outputs. first is the fastest.",
)
@click.option(
    "--keep-ids/--forget-ids",
    default=None,
    help="Whether the store keeps the events' ids after it has deleted them, so that no later import"
    " stores them again. By default it does, except for derived ids and an export of whole streams.",
)
@click.option(
    "--header-line",
    metavar="N",
    type=click.IntRange(min=1),
    help="The line of a CSV header. The lines above it are no events, and rows that resemble it are.",
)
@click.option("--encoding", metavar="NAME", callback=_text_encoding, help="The encoding, if not Unicode.")
def load(
    target: Target,
    file: Path,
    *,
    skip_deleted: bool,
    keep_times: bool,
    sort: bool,
    new_times: bool,
    input_name: str | None,
    **options: Any,
) -> int:
    """Import events from an export, other JSON, or CSV.

    FILE holds JSON objects, one after the other or in an array, and may be compressed with gzip or zstd.
    `-` is standard input. An object is a CloudEvent whose subject names its stream, or has the keys
    "stream", "type" and "data", and optionally "metadata", "id", "labels" and "schema_version". Unknown
    keys are an error. For the objects of other programs, name their fields with --stream, --type and
    --time, and the key of their array with --events. A row of a CSV file is read like an object whose keys
    are the names in the header.

    Events keep their ids, types, data, metadata, labels and order. An export, and an event with a
    "timestamp", needs --keep-times or --new-times. Exported events keep their versions if their stream was
    empty. The export's deletions are applied, which needs the role delete. With new times, an export is
    stored in the order of its original times, so that causes stay before their effects.

    The import is idempotent, also without ids: if it was interrupted or the file has grown, run it again.
    A file is checked before the first write. If no id shows whether a row is new, edited or deleted, the
    import fails, and names the option with which you decide.

    The export's pending timers are set last, and those that are overdue then fire. The store that made
    the export keeps its own.

    Events that the store has deleted stay deleted, and the import exits with status 1 unless you pass
    --skip-deleted. --undelete appends them to the ends of their streams, and prints their new versions. It
    also spares the events that the file itself deletes, unless it deletes them forever.

    The import fails if an export is cut off or lacks lines, unless you pass --partial. It stops at a stream
    that has other events than the export, unless you pass --behind. Other input, and an export that was
    filtered by type or time, is always appended after the existing events.
    """
    # Each group of options is popped, and the remaining ones go to `Import` unchanged.
    given = FieldOptions(*map(options.pop, FieldOptions._fields))
    given.check()
    if options["keep_ids"] and options["index"] == "first":
        raise click.UsageError("--keep-ids needs every id indexed: drop --index first")
    if input_name is not None:
        if not input_name:
            raise click.UsageError("--input-name is empty")
        options["new_events"] = True
    options["undelete"] |= options["unverified"]
    skip_deleted |= bool(options["assume_deleted"])
    keep_times = keep_times or sort or given.time is not None
    command = Import(
        skip_deleted=skip_deleted,
        keep_times=keep_times and not new_times,
        new_times=new_times,
        sort=sort,
        reading=Reading(
            options.pop("encoding"),
            options.pop("under"),
            given.names(keep_times),
            given.version,
            given.version_field,
            options.pop("id_field"),
            given_name(input_name) if input_name else b"",
            options.pop("header_line"),
        ),
        **options,
    )
    try:
        with _opened(file) as opened, _collecting_rarely():
            run_loop(command.run(target, opened))
    except InvalidRequest as error:  # caused by the file or the cluster, not by the arguments
        so_far = f" (so far: {command.report.summary()})" if command.has_begun else ""
        raise click.ClickException(error.message + so_far) from None
    finally:
        command.close()
        command.report.print_differences()
    say(command.report.summary())
    if (missing := command.report.missing()) and not skip_deleted:
        raise click.ClickException(missing)
    return 0


@contextmanager
def _collecting_rarely() -> Iterator[None]:
    """Raise the garbage collector's threshold above the objects of a batch, which have no cycles."""
    before = gc.get_threshold()
    gc.set_threshold(_GC_THRESHOLD, *before[1:])
    try:
        yield
    finally:
        gc.set_threshold(*before)


@contextmanager
def _opened(file: Path) -> Iterator[BufferedReader]:
    if str(file) != "-":
        with file.open("rb") as opened:
            yield opened
        return
    if sys.stdin is None or sys.stdin.isatty():
        raise click.UsageError("no input: pass a FILE, or pipe in an export")
    # Not `sys.stdin`: the reader thread may still be blocked on it when the process exits.
    yield open(0, "rb", closefd=False)  # noqa: SIM115
