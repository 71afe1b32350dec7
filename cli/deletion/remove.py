"""The commands `delete`, `truncate` and `erase`: show what would be removed, ask, and remove exactly that.

Planning sends each stream's command with a version that is never met. The node checks the user's grant and
the members' versions first, so a missing right on any stream stops the command before its first change.
"""

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial, wraps
from pathlib import Path
from typing import Any, Literal, NamedTuple

import click

from allsource.cli.by_namespace import (
    check_within,
    live_streams,
    namespace_of,
    namespace_option,
    warn_of_left_out,
)
from allsource.cli.deletion.outside import NamedCopies
from allsource.cli.deletion.receipt import copy_options, give_receipt
from allsource.cli.deletion.scope import ErasureReceiptScope
from allsource.cli.events.find import PREVIEW_STREAMS, erase_by_label, erase_ended_timers
from allsource.cli.loop import run_loop
from allsource.cli.options import (
    LABEL,
    NOTHING_CHANGED,
    PREFIX,
    TAG,
    confirm,
    dry_run_option,
    json_option,
    yes_option,
)
from allsource.cli.output import echo_json, note, say
from allsource.cli.targets import Target, target_options
from allsource.cli.transfer.progress import ProgressLine
from allsource.cli.transfer.records import read_all_records, read_records, read_timer_record
from allsource.client import Client
from allsource.client.client import timer_pages
from allsource.cluster.protocol.requests import ReadReceipt, ReadTimers
from allsource.storage.concurrency.tasks import for_each
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.deletion import deletions
from allsource.storage.model.errors import (
    AccessDenied,
    AllsourceError,
    NotFound,
    StreamDeleted,
    WrongExpectedVersion,
)
from allsource.storage.model.expected import NEVER_MET, Expectation
from allsource.storage.model.partition import (
    check_beginning,
    check_tag,
    partition_of_tag,
    tag_of,
)
from allsource.storage.model.printable import pluralize, printable, ranges
from allsource.storage.model.stream_names.namespaces import Namespace
from allsource.storage.model.stream_names.snapshots import is_snapshot_stream

_VERSION = click.IntRange(1, NUMBER_MAX)
_DONE = {"delete": "deleted", "truncate": "deleted", "erase": "erased"}
_PAGE = 1000


def _once(context: click.Context, option: click.Parameter, values: Sequence[Any]) -> Any:
    """Reject a repeated option. click would silently use its last value."""
    if len(values) > 1:
        raise click.UsageError(f"{option.opts[0]} can be given only once")
    return values[0] if values else None


def _shared_options(command: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(command)
    def with_namespace(*, target: Target, namespace: str | None, **options: Any) -> Any:
        selected = None if namespace is None else namespace_of(target, namespace)
        return command(target=target, namespace=selected, **options)

    decorated: Callable[..., Any] = with_namespace
    for option in (
        json_option(),
        dry_run_option("what would be removed"),
        yes_option,
        click.option(
            "--expected-version",
            type=click.IntRange(0, NEVER_MET - 1),
            metavar="V",
            multiple=True,
            callback=_once,
            help="Fail unless STREAM has this version.",
        ),
        namespace_option("All streams of this namespace. With another selection, only those within it."),
        click.option(
            "--tag", type=TAG, multiple=True, callback=_once, help="All streams whose first {tag} is this."
        ),
        click.option(
            "--prefix", type=PREFIX, multiple=True, callback=_once, help="All streams with this prefix."
        ),
        click.argument("stream", required=False),
        target_options,
    ):
        decorated = option(decorated)
    return decorated


@click.command()
@_shared_options
@click.option("--forever", is_flag=True, help="Also reject all later appends to these streams.")
def delete(forever: bool, **options: Any) -> int:
    """Delete all events of streams.

    Shows what it will remove, and asks. A stream that gets new events after the preview is left unchanged,
    and the exit status is 1. Without --forever, an append reopens a stream after its old version.
    """
    return remove_streams(RemovalCommand("delete", forever=forever), **options)


@click.command()
@_shared_options
@click.option(
    "--before",
    type=_VERSION,
    metavar="V",
    required=True,
    multiple=True,
    callback=_once,
    help="The first version that stays.",
)
def truncate(before: int, **options: Any) -> int:
    """Delete the events of streams below a version.

    Shows what it will remove, and asks. With --prefix or --tag, a stream that ends below that version loses
    all the events in the preview.
    """
    return remove_streams(RemovalCommand("truncate", before=before), **options)


@click.command()
@_shared_options
@click.option(
    "--version",
    "versions",
    type=_VERSION,
    metavar="V",
    multiple=True,
    help="Only this event; repeatable. All events by default.",
)
@click.option(
    "--label",
    "labels",
    type=LABEL,
    multiple=True,
    help="All events with this label, in any stream; if repeated, with all of them.",
)
@click.option("--wait", is_flag=True, help="Then remove the bytes from the store, and give a receipt.")
@copy_options
def erase(wait: bool, backups: tuple[str, ...], exports: tuple[Path, ...], **options: Any) -> int:
    """Erase the data, metadata and labels of events.

    Shows what it will remove, and asks. The events keep their ids, types and versions, and the streams keep
    their names. Without --version, a stream that gets new events after the preview is left unchanged, and
    the exit status is 1. So it is if --label can read neither all streams nor the user's namespaces.
    After an interruption, repeat it.

    --wait continues as `allsource receipt` does. The exit status is then 0 only if no listed copy has the
    data. If all selected streams are in namespaces, the receipt covers only those namespaces.
    """
    if not wait:
        if backups or exports:
            raise click.UsageError("--backup and --export name copies for the receipt; add --wait")
        return _erase(**options, show_json=echo_json)
    if options["dry_run"]:
        raise click.UsageError("--dry-run erases nothing, so there is nothing to --wait for")
    named, document, status = NamedCopies(backups, exports), dict[str, Any](), 1
    scope = ErasureReceiptScope(options["target"], options["namespace"])
    try:
        if not (status := _erase(**options, show_json=document.update, on_selected=scope.include)):
            show_json = partial(document.__setitem__, "receipt") if options["as_json"] else None
            request = ReadReceipt(starts=scope.may_scavenge)
            status = give_receipt(options["target"], named, request, show_json, scope.namespaces)
    finally:  # also say what was erased if there is no receipt
        if document:
            echo_json(document)
    return status


def _erase(versions: tuple[int, ...], labels: tuple[str, ...], **options: Any) -> int:
    if labels:
        others = [options.pop(name) for name in ("stream", "prefix", "tag", "expected_version")]
        if versions or others.count(None) < len(others):
            raise click.UsageError(
                "--label cannot be combined with STREAM, --prefix, --tag, --version or --expected-version"
            )
        return erase_by_label(labels=labels, **options)
    return remove_streams(RemovalCommand("erase", versions=tuple(sorted(set(versions))) or None), **options)


def remove_streams(
    removal: RemovalCommand,
    *,
    target: Target,
    namespace: Namespace | None,
    stream: str | None = None,
    prefix: str | None = None,
    tag: str | None = None,
    expected_version: int | None = None,
    yes: bool,
    dry_run: bool = False,
    as_json: bool = False,
    show_json: Callable[[Any], None] = echo_json,
    on_selected: Callable[[Collection[str]], None] = lambda names: None,
) -> int:
    """Run one of the three commands, and return its exit status. Before the question, `on_selected` gets
    the streams, or without any what the selected names would begin with."""
    selection = StreamSelection(stream, prefix, tag, expected_version, namespace)
    _check(selection, removal)
    steps = run_loop(_plan(target, selection, removal))
    asks = bool(steps) and not (yes or dry_run)
    if asks or not as_json:
        for line in _preview(steps, removal, len(steps) if dry_run else PREVIEW_STREAMS):
            (note if as_json else say)(printable(line))
    if tag is not None:  # for an erasure, a missed stream is worse than a superfluous note
        note(
            f"note: only the first pair of braces is a tag, so a stream like"
            f" 'a-{{b}}-{{{tag}}}' is not selected"
        )
    if (
        prefix is not None
        and not target.database
        and (left_out := run_loop(_left_out(target, prefix, removal)))
    ):
        show_json = partial(_with_left_out, show_json, left_out)
    on_selected([step.stream for step in steps] or [stream or prefix or f"{{{tag}}}"])
    if asks:
        confirm("This cannot be undone. Proceed?")
    try:
        if steps and not dry_run:
            run_loop(_carry_out(target, steps))
        if removal.cancels_timers and stream is None and not dry_run:
            run_loop(erase_ended_timers(target, tag))
    finally:  # also say what was done before an error or Ctrl-C
        _report(steps, removal, dry_run=dry_run, show_json=show_json if as_json else None)
    return int(any(step.error or step.removal.forever != removal.forever for step in steps))


def _check(selection: StreamSelection, removal: RemovalCommand) -> None:
    stream, prefix, tag, expected, namespace = selection
    given = [each for each in (stream, prefix, tag) if each is not None]
    if len(given) > 1 or not (given or namespace):
        raise click.UsageError(
            "specify exactly one of STREAM, --prefix PREFIX and --tag TAG, or --namespace"
        )
    check_within(namespace, prefix if stream is None else stream)
    if expected is not None and stream is None:
        raise click.UsageError("--expected-version needs one STREAM")
    if prefix is not None:
        check_beginning(prefix, "--prefix")
    if tag is not None:
        check_tag(tag)
    if stream is not None:
        removal.command(stream)


async def _plan(target: Target, selection: StreamSelection, removal: RemovalCommand) -> list[StreamChange]:
    async with target.connect() as client:
        return await plan(client, selection, removal)


async def _left_out(target: Target, prefix: str, removal: RemovalCommand) -> list[str]:
    async def find(client: Client, prefixes: tuple[str, ...]) -> set[str]:
        names = await live_streams(client, prefixes)
        if removal.operation == "erase":  # it covers deleted events too
            names |= {
                each.stream
                for each in await read_all_records(client, prefixes)
                if each.state.first_version > 1
            }
        return names

    async with target.connect() as client:
        return await warn_of_left_out(client, (prefix,), find)


def _with_left_out(show_json: Callable[[Any], None], streams: list[str], result: dict[str, Any]) -> None:
    show_json(result | {"left_out": streams})


async def _carry_out(target: Target, steps: list[StreamChange]) -> None:
    async with target.connect() as client:
        await carry_out(client, steps)


def _preview(steps: Sequence[StreamChange], removal: RemovalCommand, streams_max: int) -> list[str]:
    if not steps:
        return ["nothing to remove"]
    lines = [
        f"  {step.stream}: {_versions(step)}{_and_timers(step.timers)}" for step in steps[:streams_max]
    ]
    if len(steps) > streams_max:
        lines.append(f"  and {pluralize(len(steps) - streams_max, 'more stream')}; --dry-run lists all")
    forever = ", and the streams can never be reopened" if removal.forever else ""
    return [f"{_total(steps)} will be {_DONE[removal.operation]}{forever}:", *lines]


def _versions(step: StreamChange) -> str:
    versions = step.versions
    if not versions and step.erases_deleted:
        return "only events that are already deleted"
    if len(versions) < 2:
        return f"version {versions[0]} of {step.version}" if versions else "no events"
    listed = f"{versions[0]}-{versions[-1]}" if isinstance(versions, range) else ranges(versions)
    return f"versions {listed} of {step.version}"


def _total(steps: Sequence[StreamChange]) -> str:
    events = sum(len(step.versions) for step in steps)
    bound = "at most " if any(step.is_upper_bound for step in steps) else ""
    timers = _and_timers(sum(step.timers for step in steps))
    return f"{bound}{pluralize(events, 'event')}{timers} of {pluralize(len(steps), 'stream')}"


def _and_timers(count: int) -> str:
    return f" and {pluralize(count, 'timer')}" if count else ""


def _report(
    steps: Sequence[StreamChange],
    removal: RemovalCommand,
    *,
    dry_run: bool,
    show_json: Callable[[Any], None] | None,
) -> None:
    done = [step for step in steps if step.result == "done"]
    for step in steps:
        if isinstance(step.error, WrongExpectedVersion):
            why = "changed after the preview, so nothing was removed from it; run the command again"
            note(f"allsource: stream {step.stream!r} {why} [{step.result}]")
        elif step.result == "done" and removal.forever and not step.removal.forever:
            why = "has never had an event, so its timers are cancelled, but it still accepts appends"
            note(f"allsource: stream {step.stream!r} {why}")
        elif step.result not in ("done", "planned"):
            known = "was not changed" if step.error and step.error.definite else "may have been changed"
            note(f"allsource: stream {step.stream!r} {known} [{step.result}]")
    if show_json is not None:
        show_json(
            {
                "operation": removal.operation,
                "dry_run": dry_run,
                "events": sum(len(step.versions) for step in (steps if dry_run else done)),
                "timers": sum(step.timers for step in (steps if dry_run else done)),
                "streams": [
                    {
                        "stream": step.stream,
                        "current_version": step.version,
                        "events": len(step.versions),
                        "timers": step.timers,
                        "result": step.result,
                    }
                    for step in steps
                ],
            }
        )
    elif steps and dry_run:
        say(NOTHING_CHANGED)
    elif steps:
        left = f"; {pluralize(len(steps) - len(done), 'stream')} not done" if len(done) < len(steps) else ""
        say(f"{_DONE[removal.operation]} {_total(done)}{left}")


class RemovalCommand(NamedTuple):
    """What to do to a stream."""

    operation: Literal["truncate", "delete", "erase"]
    before: int = 1
    forever: bool = False
    versions: tuple[int, ...] | None = None
    """Ascending. None means all."""

    @property
    def cancels_timers(self) -> bool:
        """Whether it removes the stream's pending timers too."""
        return self.operation != "truncate" and self.versions is None

    def command(self, stream: str) -> deletions.Deletion:
        """The validated command. Raises `InvalidRequest`."""
        if self.operation == "truncate":
            return deletions.truncation(stream, self.before)
        if self.operation == "delete":
            return deletions.deletion(stream, self.forever)
        return deletions.erasure(stream, self.versions)

    async def send(self, client: Client, stream: str, expected: Expectation) -> None:
        """Make the request."""
        if self.operation == "truncate":
            await client.truncate(stream, self.before, expected_version=expected)
        elif self.operation == "delete":
            await client.delete(stream, forever=self.forever, expected_version=expected)
        else:
            await client.erase(stream, self.versions, expected_version=expected)


class StreamSelection(NamedTuple):
    """The streams to change. One of the first three fields is set, or else the namespace."""

    stream: str | None
    prefix: str | None
    tag: str | None
    expected: int | None = None
    """The version that `stream` must have."""
    namespace: Namespace | None = None

    @property
    def prefixes(self) -> tuple[str, ...]:
        """What the selected names begin with."""
        if self.prefix is None and self.namespace:
            return self.namespace.stream_prefixes
        return (self.prefix or "",)

    def covers(self, stream: str) -> bool:
        """Whether the stream has the prefix and the tag, and is in the namespace."""
        return stream.startswith(self.prefixes) and self.tag in (None, tag_of(stream))


@dataclass(slots=True)
class StreamChange:
    """The planned change of one stream, and its result."""

    stream: str
    version: int
    """The stream's version in the preview, or 0 if it is already deleted."""
    removal: RemovalCommand
    versions: range | tuple[int, ...]
    """The versions of the affected events."""
    expected: Expectation
    result: str = "planned"
    """`planned`, `done` or an error code."""
    error: AllsourceError | None = None
    is_upper_bound: bool = False
    """Whether `versions` may include deleted ones, because the user cannot read the stream."""
    timers: int = 0
    """The number of pending timers that the change cancels."""
    erases_deleted: bool = False
    """Whether it also erases deleted events, which `import --undelete` could otherwise bring back."""


async def plan(client: Client, selection: StreamSelection, removal: RemovalCommand) -> list[StreamChange]:
    """The steps, ordered by stream name. A stream with nothing to remove has none."""
    # Timers come first: one that fires in between leaves an event, so its stream is found either way.
    timers = await _pending_timers(client, selection) if removal.cancels_timers else Counter[str]()
    try:
        first_versions = await _first_versions(client, selection, removal)
    except NotFound:
        if not timers:
            raise
        first_versions = {}
    if removal.operation == "erase" and selection.stream is None:
        first_versions = await _with_deleted_events(client, selection) | first_versions
    first_versions = dict.fromkeys(timers, 1) | first_versions
    steps: list[StreamChange] = []
    progress = ProgressLine("checked", "streams")

    async def check(stream: str) -> None:
        version = await _version_if_allowed(client, stream, removal)
        if selection.expected is not None and selection.expected != version:
            raise WrongExpectedVersion(stream, selection.expected, version)
        first = first_versions[stream]
        if selection.stream is not None and not timers:
            _check_exact(stream, max(version, first - 1), removal)
        step = _step(stream, first or 1, version, removal, selection)
        if step is None and stream in timers:
            step = StreamChange(stream, version, removal, (), version)
        if step is not None:
            step.is_upper_bound, step.timers = not first, timers[stream]
            steps.append(step)
        progress.passed(1, (progress.events + 1) / len(first_versions))

    try:
        await for_each(first_versions, check)
    finally:
        progress.end()
    return sorted(steps, key=lambda step: step.stream)


async def carry_out(client: Client, steps: list[StreamChange]) -> None:
    """Set each step's result. A stream that has changed is skipped; any other error stops the run."""
    progress = ProgressLine("finished", "streams")

    async def take(step: StreamChange) -> None:
        step.result = "outcome_unknown"  # if the command is interrupted now
        try:
            await _send(client, step)
        except AllsourceError as error:
            step.result, step.error = error.code, error
            if not isinstance(error, WrongExpectedVersion):
                raise
        else:
            step.result = "done"
        progress.passed(1, (progress.events + 1) / len(steps))

    try:
        await for_each(steps, take)
    finally:
        progress.end()


async def _send(client: Client, step: StreamChange) -> None:
    try:
        await step.removal.send(client, step.stream, step.expected)
    except NotFound:
        if step.version or not step.removal.forever:
            raise
        step.removal = step.removal._replace(forever=False)  # only a stream with a version can be closed
        await step.removal.send(client, step.stream, step.expected)


def _step(
    stream: str, first: int, version: int, removal: RemovalCommand, selection: StreamSelection
) -> StreamChange | None:
    """Fit the removal to a stream that holds the versions from `first` to `version`."""
    versions: range | tuple[int, ...] = range(first, version + 1)
    # The store removes a stream's snapshots by itself, maybe before their turn.
    expected: Expectation = "any" if selection.stream is None and is_snapshot_stream(stream) else version
    if removal.operation == "delete":
        is_needed = version > 0 or selection.stream is not None
        return StreamChange(stream, version, removal, versions, expected) if is_needed else None
    erases_deleted = removal.operation == "erase" and min(removal.versions or [1]) < first
    if removal.operation == "truncate":
        removal = removal._replace(before=min(removal.before, version + 1))
        versions, expected = range(first, removal.before), "any"  # later events are not affected
    elif removal.versions is not None:
        versions = tuple(number for number in removal.versions if first <= number <= version)
        deleted = tuple(number for number in removal.versions if number < first)
        removal, expected = removal._replace(versions=deleted + versions), "any"
    if selection.expected is not None:
        expected = selection.expected
    step = StreamChange(stream, version, removal, versions, expected, erases_deleted=erases_deleted)
    return step if versions or erases_deleted else None


def _check_exact(stream: str, version: int, removal: RemovalCommand) -> None:
    """Raise the error that the node would, for a stream that the user has named."""
    if removal.operation == "delete":
        return
    if not version:
        raise NotFound(f"no stream {stream!r}: nothing was removed", stream=stream)
    state = deletions.applied(removal.command(stream), deletions.INTACT, version)
    if isinstance(state, AllsourceError):
        raise state


async def _version_if_allowed(client: Client, stream: str, removal: RemovalCommand) -> int:
    """The stream's version. Raises the error that prevents its removal."""
    try:
        await removal.send(client, stream, NEVER_MET)
    except WrongExpectedVersion as error:
        return int(error.details["actual"])
    raise AssertionError("no stream has this version")


async def _pending_timers(client: Client, selection: StreamSelection) -> Counter[str]:
    """The number of pending timers of each selected stream that has any, and that the user may read. A
    named stream has the number 0 if its timers have all ended."""
    streams: list[str] = []
    # A user who may not read gets an error from the listing of the streams, or has named the one stream.
    with suppress(AccessDenied):
        if selection.stream is not None:
            streams = [timer.stream for timer in await client.timers(selection.stream)]
            if not streams and await _has_ended_timers(client, selection.stream):
                return Counter({selection.stream: 0})
        elif (tag := selection.tag) is not None:
            async for page in timer_pages(client, ReadTimers(await _partition_of_tag(client, tag))):
                streams += [timer.stream for timer in page.timers() if selection.covers(timer.stream)]
        else:
            streams = [
                timer.stream async for timer in client.scan_timers() if selection.covers(timer.stream)
            ]
    return Counter(streams)


async def _has_ended_timers(client: Client, stream: str) -> bool:
    """Whether the stream's timers have changed since a deletion last removed them all."""
    page = await read_timer_record(client, stream, len((await client.cluster())["partitions"]))
    return any(row.cleared != row.edition.revision for row in page.fired)


async def _partition_of_tag(client: Client, tag: str) -> int:
    return partition_of_tag(tag, len((await client.cluster())["partitions"]))


async def _first_versions(
    client: Client, selection: StreamSelection, removal: RemovalCommand
) -> dict[str, int]:
    """The selected streams, each with its first version, or 0 if that is unknown."""
    if selection.tag is not None:
        found = await _of_tag(client, selection.tag)
        return {stream: first for stream, first in found.items() if selection.covers(stream)}
    if (stream := selection.stream) is None:
        return {
            info.stream: info.first_version
            for prefix in selection.prefixes
            for info in await client.list_streams(prefix=prefix, limit=None, complete=True)
        }
    try:
        return {stream: (await client.stream_info(stream)).first_version}
    except AccessDenied:  # the role `delete` alone is enough for one stream
        return {stream: 0}
    except (NotFound, StreamDeleted) as error:
        is_forever = isinstance(error, StreamDeleted)
        if removal.operation == "erase" and (deleted_at := error.details.get("deleted_at")):
            return {stream: deleted_at + 1}
        if removal.operation == "erase" and is_forever:  # read models and exports may still have its data
            deleted = await _with_deleted_events(client, selection._replace(stream=None, prefix=stream))
            return {stream: deleted.get(stream, 2)}
        if removal.operation != "delete" or not (is_forever or error.details.get("deleted_at")):
            raise
        return {stream: 1} if removal.forever and not is_forever else {}


async def _with_deleted_events(client: Client, selection: StreamSelection) -> dict[str, int]:
    """Like `_first_versions`, for the streams of a tag or prefix whose deleted events may have copies. No
    listing has deleted streams, so this reads the deletion records."""
    count, tag = len((await client.cluster())["partitions"]), selection.tag
    states: dict[str, deletions.DeletionState] = {}

    async def read(partition: int) -> None:
        for record in (await read_records(client, partition, count)).records:
            if selection.covers(record.stream):
                states[record.stream] = record.state

    try:
        await for_each(range(count) if tag is None else [partition_of_tag(tag, count)], read)
    except AccessDenied:
        note("note: deleted streams are not selected, because this user cannot read the deletion records")
    return {stream: state.first_version for stream, state in states.items() if state.first_version > 1}


async def _of_tag(client: Client, tag: str) -> dict[str, int]:
    partition = await _partition_of_tag(client, tag)
    first_versions: dict[str, int] = {}
    try:
        after = ""
        while infos := await client.list_streams(
            partition=partition, after=after, limit=_PAGE, complete=True
        ):
            first_versions |= {
                info.stream: info.first_version for info in infos if tag_of(info.stream) == tag
            }
            after = infos[-1].stream
    except AccessDenied:  # a grant on the tag shows the streams that still have events
        start = 1
        while start:
            page = await client.read_tag(tag, from_number=start, limit=_PAGE)
            for event in page.events:
                first_versions.setdefault(event.stream, event.version)
            start = page.next_from
    return first_versions
