"""The command `why`: an event's causes and effects. It uses ordinary reads, so grants apply to it."""

import json
from collections.abc import Iterable, Iterator
from contextlib import aclosing, suppress
from typing import NamedTuple
from uuid import UUID

import click

from allsource.cli.event_text.show import event_json
from allsource.cli.events.cause_tree import Gap, Link, Reason, Row, effects_of, link_of, uuid_of
from allsource.cli.loop import run_loop
from allsource.cli.options import json_option
from allsource.cli.output import echo, say
from allsource.cli.targets import Target, target_options
from allsource.client import AccessDenied, Client, Event, InvalidRequest, NotFound, StreamDeleted
from allsource.client.client import search_id
from allsource.storage.model.appends.append_context import (
    CAUSATION_ID,
    CAUSATION_STREAM,
    CAUSATION_VERSION,
    CORRELATION_ID,
    CORRELATION_LABEL,
    correlation_of,
    members_of,
)

INDENTED_LEVELS = 10
"""A deeper row shows its depth as a number."""
METADATA_CHARACTERS = 200

_REASONS: dict[Reason, str] = {
    "erased": "is erased",
    "deleted": "is deleted, or was never in this store",
    "hidden": "is hidden by your grants",
    "replaced": "is now another event, as after a restore or an import",
    "unplaced": "has no recorded place; `allsource find --id` scans the store for it",
    "invalid": f"has a {CAUSATION_ID} that is not an event id",
    "cycle": "appears below, so the links form a cycle",
    "limit": "was not read; raise --limit to see more",
}

_EXAMPLES = """
\b
Examples:
  allsource why invoice-7 1
  allsource why order-1 3 --limit 10000 --json
"""


class Explanation(NamedTuple):
    event: Event
    causes: list[Event | Gap]
    """The oldest is first."""
    effects: list[Row]
    possible_effects: list[Row]
    has_more_effects: bool


@click.command(epilog=_EXAMPLES)
@target_options
@click.argument("stream")
@click.argument("version", type=click.IntRange(1))
@click.option(
    "--limit",
    type=click.IntRange(1),
    default=1000,
    show_default=True,
    help="Maximum number of causes, and of later events to search for effects.",
)
@json_option()
def why(target: Target, stream: str, version: int, limit: int, as_json: bool) -> int:
    """Print an event's chain of causes and its tree of effects.

    Each line shows an event's time, type, stream, version and other metadata. Handlers record the links if
    their client has causation=True. A cause that is erased, deleted or hidden by your grants is shown as a
    gap. The exit status is 1 if there is no such event.
    """

    async def read() -> Explanation:
        async with target.connect() as client:
            return await explain(client, stream, version, limit)

    explanation = run_loop(read())
    if as_json:
        echo(_json(explanation))
    else:
        for line in _lines(explanation):
            say(line)
    return 0


async def explain(client: Client, stream: str, version: int, limit: int) -> Explanation:
    """Read up to `limit` causes, and search as many later events for effects."""
    if (event := await _event_at(client, stream, version)) is None:
        raise NotFound(f"stream {stream!r} has no version {version}: it is deleted, or not yet appended")
    causes = await _causes(client, event, limit)
    found = client.find([CORRELATION_LABEL + correlation_of(event)], since=event.timestamp, limit=limit + 2)
    later: list[Event] = []
    with suppress(AccessDenied):  # a user may be able to read a system stream, and not to search
        later = [each async for each in found if each.id != event.id]
    has_more, later = len(later) > limit, later[:limit]
    gaps = await _complete(client, event, causes, later, limit)
    return Explanation(event, causes, *effects_of(event, later, gaps), has_more)


async def _causes(client: Client, event: Event, limit: int) -> list[Event | Gap]:
    chain: list[Event | Gap] = []
    seen, oldest = {event.uuid}, event
    while (link := link_of(oldest)) is not None:
        if isinstance(link, Gap):
            cause: Event | Gap = link
        elif link.id in seen:
            cause = Gap("cycle", link)
        else:
            cause = await _follow(client, link) if len(chain) < limit else Gap("limit", link)
        chain.append(cause)
        if isinstance(cause, Gap):
            # The correlation id is usually the id of the first cause, which says most about the reason.
            first_id = uuid_of(correlation_of(oldest))
            is_shown = first_id in seen or (cause.link is not None and first_id == cause.link.id)
            if first_id and not is_shown and (first := await _indexed(client, first_id)):
                chain.append(first)
            break
        seen.add(cause.uuid)
        oldest = cause
    return chain[::-1]


async def _complete(
    client: Client, event: Event, causes: list[Event | Gap], later: list[Event], limit: int
) -> list[Gap]:
    """Add to `later` those of their causes that only lack the label, and return gaps for the others."""
    known = {each.uuid for each in (event, *causes, *later) if isinstance(each, Event)}
    known |= {each.link.id for each in causes if isinstance(each, Gap) and each.link}
    gaps: list[Gap] = []
    reads = 0
    for each in later:  # it also visits the events that it adds
        if not isinstance(link := link_of(each), Link) or link.id in known:
            continue
        known.add(link.id)
        reads += 1
        cause = await _follow(client, link) if reads <= limit else Gap("limit", link)
        if isinstance(cause, Gap):
            gaps.append(cause)
        elif cause.timestamp_us >= event.timestamp_us:
            later.append(cause)
    return gaps


async def _follow(client: Client, link: Link) -> Event | Gap:
    if link.stream is None or link.version is None:
        return await _indexed(client, link.id) or Gap("unplaced", link)
    try:
        cause = await _event_at(client, link.stream, link.version)
    except AccessDenied:
        return Gap("hidden", link)
    except NotFound, StreamDeleted, InvalidRequest:
        cause = None
    if cause is not None and cause.uuid == link.id:
        return Gap("erased", link) if cause.erased else cause
    # An import can store an event in another place.
    return await _indexed(client, link.id) or Gap("deleted" if cause is None else "replaced", link)


async def _event_at(client: Client, stream: str, version: int) -> Event | None:
    page = await client.read_stream(stream, from_version=version, limit=1)
    return next((event for event in page.events if event.version == version), None)


async def _indexed(client: Client, id_: UUID) -> Event | None:
    """The event with this id, if it is not erased and can be found without a scan of the store."""
    with suppress(AccessDenied):
        async with aclosing(search_id(client, id_.bytes, local=False)) as steps:
            return next((event for event in (await anext(steps)).events if not event.erased), None)
    return None


def _lines(explanation: Explanation) -> Iterator[str]:
    event, causes, effects, possible, has_more = explanation
    correlation = correlation_of(event)
    yield "Causes, oldest first:" if causes else "Causes: none recorded"
    yield from (f"  {_described(cause)}" for cause in causes)
    yield "Event:"
    yield f"  {_described(event)}"
    yield "Effects:" if effects else "Effects: none found"
    yield from _tree(effects, correlation)
    if possible:
        yield "Possible effects (a gap hides whether they descend from this event):"
        yield from _tree(possible, correlation)
    if has_more:
        yield "The search for effects ended at the limit; raise --limit to see more."
    if event.erased:
        yield "An erased event has lost its links. Its effects are found only if it began their chain."


def _tree(rows: Iterable[Row], correlation: str) -> Iterator[str]:
    for depth, item in rows:
        indent = "  " * min(depth, INDENTED_LEVELS) + (f"[{depth}] " if depth > INDENTED_LEVELS else "")
        is_apart = isinstance(item, Event) and correlation_of(item) != correlation
        hint = "  (another correlation: run `why` on it for its effects)" if is_apart else ""
        yield indent + _described(item) + hint


def _described(item: Event | Gap) -> str:
    if isinstance(item, Gap):
        if item.link is None:
            return f"gap: the next event {_REASONS[item.reason]}"
        id_, stream, version = item.link
        return f"gap: {f'{stream} {version}' if stream else f'event {id_}'} {_REASONS[item.reason]}"
    time = item.timestamp.isoformat(timespec="milliseconds").replace("+00:00", "Z")
    metadata = "(erased)" if item.erased else _other_metadata(item)
    return f"{time}  {item.type}  {item.stream} {item.version}  {metadata}".rstrip()


def _other_metadata(event: Event) -> str:
    """The metadata without the keys that the position of the line already shows."""
    if (members := members_of(event.metadata)) is None:
        text = event.metadata[: 4 * METADATA_CHARACTERS].decode(errors="backslashreplace")
    else:
        keys = (CAUSATION_ID, CAUSATION_STREAM, CAUSATION_VERSION, CORRELATION_ID)
        shown = keys if isinstance(link_of(event), Link) else ()
        text = " ".join(
            f"{key}={bytes(raw).decode(errors='backslashreplace')}"
            for key, raw in members.items()
            if key not in shown
        )
    return text if len(text) <= METADATA_CHARACTERS else text[:METADATA_CHARACTERS] + "..."


def _json(explanation: Explanation) -> str:
    """It is joined from texts, so that data and metadata keep their stored digits."""

    def member(item: Event | Gap) -> str:
        if isinstance(item, Event):
            return f'"event": {event_json(item)}'
        id_, stream, version = item.link or (None, None, None)
        gap = {"reason": item.reason, "id": id_ and str(id_), "stream": stream, "version": version}
        return f'"gap": {json.dumps(gap)}'

    def tree(rows: list[Row]) -> str:
        return ", ".join(f'{{"depth": {depth}, {member(item)}}}' for depth, item in rows)

    event, causes, effects, possible, has_more = explanation
    chain = ", ".join(f"{{{member(cause)}}}" for cause in causes)
    return (
        f'{{{member(event)}, "correlation_id": {json.dumps(correlation_of(event))}, "causes": [{chain}],'
        f' "effects": [{tree(effects)}], "possible_effects": [{tree(possible)}],'
        f' "more_effects": {json.dumps(has_more)}}}'
    )
