"""The commands `delete`, `truncate` and `erase`: show what would be removed, ask, and remove it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import click

from allsource.cli.loop import run_loop
from allsource.cli.numbers import ranges
from allsource.cli.options import (
    NOTHING_CHANGED,
    PREFIX,
    TAG,
    confirm,
    dry_run_option,
    json_option,
    yes_option,
)
from allsource.cli.output import echo_json, note, say
from allsource.cli.remove.plan import Removal, Selection, Step, carry_out, plan
from allsource.cli.targets import Target, target_options
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.errors import WrongExpectedVersion
from allsource.storage.model.expected import NEVER_MET
from allsource.storage.model.partition import check_beginning, check_tag
from allsource.storage.model.printable import pluralize, printable

PREVIEW_STREAMS = 20
"""How many streams the preview lists, except with `--dry-run`."""
_VERSION = click.IntRange(1, NUMBER_MAX)
_DONE = {"delete": "deleted", "truncate": "deleted", "erase": "erased"}


def _once(context: click.Context, option: click.Parameter, values: Sequence[Any]) -> Any:
    """Reject a repeated option. click would silently use its last value."""
    if len(values) > 1:
        raise click.UsageError(f"{option.opts[0]} can be given only once")
    return values[0] if values else None


def _shared_options(command: Callable[..., Any]) -> Callable[..., Any]:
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
        click.option(
            "--tag", type=TAG, multiple=True, callback=_once, help="All streams whose first {tag} is this."
        ),
        click.option(
            "--prefix", type=PREFIX, multiple=True, callback=_once, help="All streams with this prefix."
        ),
        click.argument("stream", required=False),
        target_options,
    ):
        command = option(command)
    return command


@click.command()
@_shared_options
@click.option("--forever", is_flag=True, help="Also reject all later appends to these streams.")
def delete(forever: bool, **options: Any) -> int:
    """Delete all events of streams.

    Shows what it will remove, and asks. A stream that gets new events after the preview is left unchanged,
    and the exit status is 1. Without --forever, an append reopens a stream after its old version.
    """
    return _remove(Removal("delete", forever=forever), **options)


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
    return _remove(Removal("truncate", before=before), **options)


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
def erase(versions: tuple[int, ...], **options: Any) -> int:
    """Erase the data and metadata of events.

    Shows what it will remove, and asks. The events keep their ids, types and versions, and the streams keep
    their names. Without --version, a stream that gets new events after the preview is left unchanged, and
    the exit status is 1.
    """
    return _remove(Removal("erase", versions=tuple(sorted(set(versions))) or None), **options)


def _remove(
    removal: Removal,
    *,
    target: Target,
    stream: str | None,
    prefix: str | None,
    tag: str | None,
    expected_version: int | None,
    yes: bool,
    dry_run: bool,
    as_json: bool,
) -> int:
    selection = Selection(stream, prefix, tag, expected_version)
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
    if asks:
        confirm("This cannot be undone. Proceed?")
    try:
        if steps and not dry_run:
            run_loop(_carry_out(target, steps))
    finally:  # also say what was done before an error or Ctrl-C
        _report(steps, removal, dry_run=dry_run, as_json=as_json)
    return int(any(step.error for step in steps))


def _check(selection: Selection, removal: Removal) -> None:
    stream, prefix, tag, expected = selection
    if [stream, prefix, tag].count(None) != 2:
        raise click.UsageError("specify exactly one of STREAM, --prefix PREFIX and --tag TAG")
    if expected is not None and stream is None:
        raise click.UsageError("--expected-version needs one STREAM")
    if prefix == "":  # an unset shell variable must not select every stream
        raise click.UsageError("--prefix must not be empty")
    if prefix is not None:
        check_beginning(prefix, "--prefix")
    if tag is not None:
        check_tag(tag)
    if stream is not None:
        removal.command(stream)


async def _plan(target: Target, selection: Selection, removal: Removal) -> list[Step]:
    async with target.connect() as client:
        return await plan(client, selection, removal)


async def _carry_out(target: Target, steps: list[Step]) -> None:
    async with target.connect() as client:
        await carry_out(client, steps)


def _preview(steps: Sequence[Step], removal: Removal, most: int) -> list[str]:
    if not steps:
        return ["nothing to remove"]
    lines = [f"  {step.stream}: {_versions(step)}" for step in steps[:most]]
    if len(steps) > most:
        lines.append(f"  and {pluralize(len(steps) - most, 'more stream')}; --dry-run lists all")
    forever = ", and the streams can never be reopened" if removal.forever else ""
    return [f"{_total(steps)} will be {_DONE[removal.operation]}{forever}:", *lines]


def _versions(step: Step) -> str:
    versions = step.versions
    if len(versions) < 2:
        return f"version {versions[0]} of {step.version}" if versions else "no events"
    listed = f"{versions[0]}-{versions[-1]}" if isinstance(versions, range) else ranges(versions)
    return f"versions {listed} of {step.version}"


def _total(steps: Sequence[Step]) -> str:
    events = sum(len(step.versions) for step in steps)
    bound = "at most " if any(step.is_upper_bound for step in steps) else ""
    return f"{bound}{pluralize(events, 'event')} of {pluralize(len(steps), 'stream')}"


def _report(steps: Sequence[Step], removal: Removal, *, dry_run: bool, as_json: bool) -> None:
    done = [step for step in steps if step.result == "done"]
    for step in steps:
        if isinstance(step.error, WrongExpectedVersion):
            why = "changed after the preview, so nothing was removed from it; run the command again"
            note(f"allsource: stream {step.stream!r} {why} [{step.result}]")
        elif step.result not in ("done", "planned"):
            known = "was not changed" if step.error and step.error.definite else "may have been changed"
            note(f"allsource: stream {step.stream!r} {known} [{step.result}]")
    if as_json:
        echo_json(
            {
                "operation": removal.operation,
                "dry_run": dry_run,
                "events": sum(len(step.versions) for step in (steps if dry_run else done)),
                "streams": [
                    {
                        "stream": step.stream,
                        "current_version": step.version,
                        "events": len(step.versions),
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
