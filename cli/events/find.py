"""The commands that select events by label or id: `find`, and `erase --label`."""

from collections.abc import Callable, Collection, Coroutine, Sequence
from contextlib import aclosing
from dataclasses import replace
from datetime import datetime
from typing import Any
from uuid import UUID

import click

from allsource.cli.event_text.show import event_json, stream_line
from allsource.cli.loop import run_loop
from allsource.cli.options import LABEL, NOTHING_CHANGED, TAG, confirm, json_option, time_of
from allsource.cli.output import echo_buffered, note, say
from allsource.cli.targets import Target, target_options
from allsource.client import Event, LabelErasure, NotFound
from allsource.client.client import record_label_erasure, search_id, store_timer_barriers
from allsource.common.label_erasure import check_complete
from allsource.storage.model.deletion.erasure_receipt import namespaces_text
from allsource.storage.model.printable import pluralize, printable
from allsource.storage.model.stream_names.namespaces import Namespace

PREVIEW_STREAMS = 20
"""How many streams the preview of a removal lists, except with `--dry-run`."""

_EXAMPLES = """
\b
Examples:
  allsource find --label correlation:8f2c
  allsource find --label customer:7 --type OrderPaid --backward --limit 10
  allsource find --id 0b6f5c1e-3d7a-4f7e-9a51-0c7d1f0a2b3c
"""


@click.command(epilog=_EXAMPLES)
@target_options
@click.option(
    "--label",
    "labels",
    type=LABEL,
    multiple=True,
    help="Only events with this label; if repeated, with all of them.",
)
@click.option("--id", "id_", type=click.UUID, help="In place of --label: the event with this id.")
@click.option("--tag", type=TAG, help="Only events of streams with this {tag}.")
@click.option("--type", "types", multiple=True, help="Only events of this type; repeatable.")
@click.option("--not-type", "not_types", multiple=True, help="No events of this type; repeatable.")
@click.option("--since", metavar="TIME", callback=time_of, help="No events before this time.")
@click.option("--until", metavar="TIME", callback=time_of, help="No events after this time.")
@click.option("--limit", type=click.IntRange(1), help="Maximum number of events; all by default.")
@click.option("--backward", is_flag=True, help="Newest first.")
@click.option("--local", is_flag=True, help="Read from any replica; the result may be stale.")
@json_option("Print one JSON object per line.")
def find(  # noqa: PLR0917
    target: Target,
    labels: tuple[str, ...],
    id_: UUID | None,
    tag: str | None,
    types: tuple[str, ...],
    not_types: tuple[str, ...],
    since: datetime | None,
    until: datetime | None,
    limit: int | None,
    backward: bool,
    local: bool,
    as_json: bool,
) -> int:
    """Print the events that have labels, in timestamp order.

    Each line shows an event's stream, version, time, type, data and labels. Only the streams that you may
    read are searched. The command fails if a partition is unavailable.

    --id finds the first event of an append, and any recent event, at once. Another id takes a scan of the
    store. The exit status is 1 if there is no such event.
    """
    show = event_json if as_json else stream_line
    if id_ is not None:
        if labels or tag or types or not_types or since or until or limit or backward:
            raise click.UsageError("--id cannot be combined with --label or with a filter")
        for event in run_loop(_with_id(target, id_, local=local)):
            echo_buffered(show(event))
        return 0
    if not labels:
        raise click.UsageError("specify --label or --id")

    async def print_events() -> None:
        async with target.connect() as client:
            events = client.find(
                labels,
                types=types,
                not_types=not_types,
                tag=tag,
                since=since,
                until=until,
                backward=backward,
                limit=limit,
                consistency="local" if local else "linearizable",
            )
            async with aclosing(events):
                async for event in events:
                    echo_buffered(show(event))

    run_loop(print_events())
    return 0


async def _with_id(target: Target, id_: UUID, *, local: bool) -> list[Event]:
    """The events with this id. A scan reports its progress in steps of a tenth."""
    reported = -1
    async with target.connect() as client, aclosing(search_id(client, id_.bytes, local=local)) as steps:
        async for search in steps:
            if search.events:
                return search.events
            if search.place and (tenths := int(10 * search.progress)) > reported:
                note(f"the index does not have this id; scanning the store: {10 * tenths}%")
                reported = tenths
    raise NotFound(f"no event that you may read has the id {id_}; deleted events are not searched")


def erase_by_label(
    target: Target,
    labels: Sequence[str],
    *,
    namespace: Namespace | None,
    yes: bool,
    dry_run: bool,
    as_json: bool,
    show_json: Callable[[Any], None],
    on_selected: Callable[[Collection[str]], None] = lambda names: None,
) -> int:
    """Show what has the labels, ask, and erase it. The erasure searches again, so it includes the events
    that were appended after the preview, and reports its own count. `on_selected` gets no name, because
    deleted events with the labels can be in any stream."""
    prefixes = namespace.stream_prefixes if namespace else ()

    async def erase(*, dry_run: bool) -> LabelErasure:
        async with target.connect() as client:
            done = await client.erase_by_label(labels, dry_run=dry_run, prefix=prefixes or None)
        return replace(done, namespaces=(namespace.name,)) if namespace else done

    result = run_loop(erase(dry_run=True))
    is_needed = bool(result.streams or result.timers) and not dry_run
    if (is_needed and not yes) or not as_json:
        for line in _preview(result, len(result.streams) if dry_run else PREVIEW_STREAMS):
            (note if as_json else say)(printable(line))
    if result.namespaces:
        note(f"the erasure covers only {namespaces_text(result.namespaces)}")
    if result.is_restricted and (dry_run or (is_needed and not yes)):
        note("this user may not read all streams, so the erasure will be incomplete")
    on_selected(())
    if is_needed:
        if not yes:
            confirm("This cannot be undone. Proceed?")
        result = _carry_out(erase(dry_run=False))
    elif not dry_run:
        run_loop(_cover_the_rest(target, result, prefixes))
    if as_json:
        streams = [{"stream": stream, "events": count} for stream, count in result.streams.items()]
        counts = {
            "events": result.events,
            "streams": streams,
            **({"timers": result.timers} if result.timers else {}),
            **({"namespaces": list(result.namespaces)} if result.namespaces else {}),
        }
        show_json({"operation": "erase", "dry_run": dry_run, **counts, "restricted": result.is_restricted})
    elif is_needed:
        say(f"erased {_total(result)}")
    elif result.streams or result.timers:
        say(NOTHING_CHANGED)
    return 0


async def _cover_the_rest(target: Target, found: LabelErasure, prefixes: tuple[str, ...]) -> None:
    """The end of an erasure whose preview has `found` nothing."""
    async with target.connect() as client:
        await record_label_erasure(client, prefixes)
        is_covered = await store_timer_barriers(client, None)
    check_complete(found, may_read_all=not found.is_restricted, may_delete=is_covered)


def _carry_out(erasure: Coroutine[Any, Any, LabelErasure]) -> LabelErasure:
    try:
        return run_loop(erasure)
    except KeyboardInterrupt:
        note("allsource: some of the events may have been erased; run the command again for the rest")
        raise


async def erase_ended_timers(target: Target, tag: str | None = None) -> None:
    """Cover the data that no search finds, in the tag's partition or else in all. Raises
    `ErasureIncomplete` for a user who may delete nothing."""
    async with target.connect() as client:
        check_complete(LabelErasure({}), may_delete=await store_timer_barriers(client, tag))


def _preview(planned: LabelErasure, streams_max: int) -> list[str]:
    if not planned.streams and not planned.timers:
        return ["nothing to remove"]
    lines = [f"  {stream}: {pluralize(count, 'event')}" for stream, count in planned.streams.items()]
    if len(lines) > streams_max:
        lines[streams_max:] = [
            f"  and {pluralize(len(lines) - streams_max, 'more stream')}; --dry-run lists all"
        ]
    return [f"{_total(planned)} will be erased:", *lines]


def _total(erasure: LabelErasure) -> str:
    timers = f" and {pluralize(erasure.timers, 'pending timer')}" if erasure.timers else ""
    return f"{pluralize(erasure.events, 'event')} of {pluralize(len(erasure.streams), 'stream')}{timers}"
