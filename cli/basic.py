"""`allsource status`, `append` and `read`: simple requests to a running cluster."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Iterator
from contextlib import AsyncExitStack, aclosing
from shutil import get_terminal_size
from typing import Any, NamedTuple
from uuid import UUID

import click
from click.core import ParameterSource

from allsource.cli.append_input import (
    data_of,
    deprecated,
    events_of_lines,
    given_data,
    metadata_of,
    nothing_is_piped_in,
)
from allsource.cli.control.security import ask_members, echo_security, security_json
from allsource.cli.control.status import NODE_COLUMNS, ClusterStatus, node_rows, owner_map
from allsource.cli.groups import echo_groups, states_of_groups
from allsource.cli.loop import run_loop
from allsource.cli.members.progress import Progress
from allsource.cli.members.report import check_health
from allsource.cli.options import (
    TAG,
    check_option,
    json_option,
)
from allsource.cli.output import echo, echo_json, echo_table, note, say, to_type
from allsource.cli.show import event_json, event_line, partition_line, tag_line
from allsource.cli.targets import Target, target_options
from allsource.client import AccessDenied, Client, GroupState, Unavailable
from allsource.client.arguments import Consistency
from allsource.client.client import PAGE_EVENTS
from allsource.cluster.protocol.requests import AppendResult
from allsource.config.backends import BACKENDS
from allsource.storage.model.events import BINARY, JSON, Event, NewEvent, new_event_id
from allsource.storage.model.partition import tag_of
from allsource.storage.model.printable import pluralize

GROUPS_S = 2.0
"""How long `status` waits for consumer groups, and for other nodes, without `--timeout`. Short, because
people run it on unhealthy clusters."""
PIPE_COLUMNS = 100
"""The width of the owner map when the output is not a terminal."""
_TYPE = "Event"


@click.command()
@target_options
@json_option()
@click.option(
    "--security",
    is_flag=True,
    help="Ask every node for its TLS and authentication modes, and for its plain and anonymous callers."
    " Implied if the responding node is in a transitional mode.",
)
@check_option
def status(target: Target, as_json: bool, security: bool, check: bool) -> int:
    """Show nodes, partitions and consumer group lag.

    The output is the view of the one node that responds. Without --check, the exit status is 0 whenever
    a node responds.
    """
    is_default = click.get_current_context().get_parameter_source("timeout") is ParameterSource.DEFAULT
    patience_s = GROUPS_S if is_default else target.timeout_s
    view, groups = run_loop(_status(target, patience_s))
    status, members = ClusterStatus.read(view), None
    if security or status.transition:
        members = run_loop(ask_members(target.web, status.nodes, patience_s))
    if as_json:
        behind = None if groups is None else {group.name: group.lag for group in groups}
        asked = {} if members is None else {"security": security_json(members)}
        echo_json({**view, "groups_behind": behind, **asked})
    else:
        _show_status(status, view, groups)
        if members is not None:
            echo_security(members)
    if check:
        check_health(Progress(status, late=(), silent=()))
    return 0


def _show_status(status: ClusterStatus, view: dict[str, Any], groups: list[GroupState] | None) -> None:
    say(
        f"cluster {status.cluster!r} as {status.node} sees it; storage {status.storage}, durability"
        f" {status.durability}; version {view.get('version', '0.3 or older')}"
    )
    if status.durability != "fsync" or _in_server(status.storage):
        say(f"{status.durability}: {status.durability_means}")
    if status.open_to_others:
        say(f"INSECURE: {status.open_to_others}")
    if status.transition:
        say(f"TRANSITIONAL: {status.transition}")
    for warning in status.clock_warnings:
        say(f"CLOCK: {warning}")
    for line in _retention_notes(view):
        say(f"RETENTION: {line}")
    echo_table("", NODE_COLUMNS, node_rows(status))
    if ownerless := status.ownerless():
        say(
            f"{len(ownerless)} of {pluralize(len(status.partitions), 'partition')}"
            f" {'has' if len(ownerless) == 1 else 'have'} no owner and cannot accept writes"
        )
    say("owners by partition")
    for line in owner_map(status.owners(), get_terminal_size((PIPE_COLUMNS, 0)).columns):
        say(line)
    if groups is None:
        say("consumer groups: currently unavailable")
    elif groups:
        echo_groups(groups)


def _retention_notes(view: dict[str, Any]) -> Iterator[str]:
    if (suspended := view.get("suspended_policies")) is not None:
        prefixes = ", ".join(repr(policy["prefix"]) for policy in suspended)
        yield (
            f"suspended since a restore{f', with policies for {prefixes}' if prefixes else ''};"
            f" `{to_type('retention', 'resume')}` shows what it would delete, and asks"
        )
    for hold in view.get("retention_holds", ()):
        group, cause = hold["group"], ""
        if by_parked := hold.get("by_parked"):
            cause = (
                f". Parked events are the cause for {by_parked:,}: see"
                f" `{to_type('groups', 'parked', group)}`, then run `{to_type('groups', 'replay', group)}`"
            )
        yield (
            f"consumer group {group!r} holds back {pluralize(hold['events'], 'expired event')} under"
            f" {hold['prefix']!r}{cause}"
        )


def _in_server(storage: str) -> bool:
    """Whether a backend stores its events in a database server. A newer node may report an unknown
    backend."""
    traits = BACKENDS.get(storage)
    return traits is not None and traits.in_server


async def _status(target: Target, groups_s: float) -> tuple[dict[str, Any], list[GroupState] | None]:
    """The cluster status and the groups that this user may see. The groups are None if unavailable."""
    async with target.connect() as client:
        view = await client.cluster()
        try:
            async with asyncio.timeout(groups_s):
                return view, await states_of_groups(client)
        except AccessDenied:
            return view, []
        except (Unavailable, TimeoutError):
            return view, None


_APPEND_EXAMPLES = """
\b
Examples:
  allsource append order-1 '{"total": 42}' --type OrderPlaced
  jq .order message.json | allsource append order-1 --type OrderPlaced
  allsource append order-1 --lines < events.jsonl
"""


@click.command(epilog=_APPEND_EXAMPLES)
@target_options
@click.argument("stream")
@click.argument("data", required=False)
@click.option("--type", "type_", default=_TYPE, show_default=True, help="The event's type.")
@click.option("--metadata", help="The event's metadata, as JSON.")
@click.option("--id", "id_", type=click.UUID, help="The event's id. Makes the append idempotent.")
@click.option(
    "--expected-version",
    default="any",
    show_default=True,
    help="any, no_stream, exists, or the stream's exact version.",
)
@click.option("--expected", hidden=True)
@click.option("--binary", is_flag=True, help="Store DATA as raw bytes instead of JSON.")
@click.option(
    "--lines",
    is_flag=True,
    help='Append one event per line: {"type": ..., "data": ..., "metadata"?, "id"?}.',
)
@json_option()
def append(
    target: Target,
    stream: str,
    data: str | None,
    type_: str,
    metadata: str | None,
    id_: UUID | None,
    expected_version: str,
    expected: str | None,
    binary: bool,
    lines: bool,
    as_json: bool,
) -> int:
    """Append an event to STREAM.

    DATA is one JSON value, stored exactly as written. A string needs its quotes: '"text"'. If DATA is `-`,
    or is omitted while input is piped in, it is read from standard input and may span several lines.
    """
    if lines and (binary or metadata is not None or id_ is not None or type_ != _TYPE):
        raise click.UsageError("--lines cannot be combined with --type, --metadata, --id or --binary")
    if expected is not None:
        if expected_version != "any":
            raise click.UsageError("give --expected-version or its deprecated name --expected, not both")
        deprecated("expected_flag")
        expected_version = expected
    if data is None and type_ != _TYPE and not binary and nothing_is_piped_in():
        deprecated("append_without_data")
        data = "null"
    raw = given_data(data, target)
    if lines:
        events = events_of_lines(raw)
    else:
        extra = metadata_of(metadata)
        chosen = new_event_id() if id_ is None else id_.bytes
        body = raw if binary else data_of(raw)
        events = [NewEvent(type_, body, extra, BINARY if binary else JSON, chosen)]
    result = run_loop(_append(target, stream, events, _expected(expected_version)))
    if as_json:
        echo_json(_appended(result))
    else:
        say(_appended_line(result))
    if (tag := tag_of(stream)) and (second := tag_of(" " + stream.partition("}")[2])):
        note(f"note: only the first pair of braces is a tag, so the tag is {tag!r} and not {second!r}")
    return 0


def _expected(text: str) -> str | int:
    is_version = text.isascii() and text.isdigit() and len(text) < 20
    return int(text) if is_version else text


async def _append(
    target: Target, stream: str, events: list[NewEvent], expected_version: str | int
) -> AppendResult:
    async with target.connect() as client:
        return await client.append(stream, events, expected_version)


def _appended(result: AppendResult) -> dict[str, Any]:
    (stream,) = result.streams
    return {
        **stream._asdict(),
        "partition": result.partition,
        "first_position": result.first_position,
        "last_position": result.last_position,
        "token": result.token,
        "duplicate": result.duplicate,
    }


def _appended_line(result: AppendResult) -> str:
    (stream,) = result.streams
    many = stream.last_version > stream.first_version
    versions = (
        f"versions {stream.first_version}-{stream.last_version}"
        if many
        else f"version {stream.last_version}"
    )
    again = " (duplicate of an earlier append)" if result.duplicate else ""
    return (
        f"{stream.stream}: {versions}, partition {result.partition}, position {result.last_position}{again}"
    )


@click.command()
@target_options
@click.argument("stream", required=False)
@click.option(
    "--partition", type=click.IntRange(0), help="Read a partition by position instead of a stream."
)
@click.option("--tag", type=TAG, help="Read all streams with this {tag}, in tag number order.")
@click.option("--type", "types", multiple=True, help="Only events of this type; repeatable.")
@click.option(
    "--from", "from_", type=click.IntRange(1), help="Start at this version, position or tag number."
)
@click.option("--limit", type=click.IntRange(1), help="Maximum number of events; all by default.")
@click.option("--backward", is_flag=True, help="Newest first.")
@click.option("--local", is_flag=True, help="Read from any replica; the result may be stale.")
@json_option("Print one JSON object per line.")
def read(
    target: Target,
    stream: str | None,
    partition: int | None,
    tag: str | None,
    types: tuple[str, ...],
    from_: int | None,
    limit: int | None,
    backward: bool,
    local: bool,
    as_json: bool,
) -> int:
    """Print the events of a stream, partition or tag.

    Each line shows an event's version, time, type and data. With --partition, the line starts with the
    position and the stream; with --tag, with the tag number and the stream. Data is shown as written, with
    unprintable characters escaped. An erased event shows (erased).
    """
    if [stream, partition, tag].count(None) != 2:
        raise click.UsageError("specify exactly one of STREAM, --partition N and --tag TAG")
    consistency: Consistency = "local" if local else "linearizable"
    wanted = _ReadOptions(stream, partition, tag, types, from_, limit, backward, consistency)
    run_loop(_read(target, wanted, as_json=as_json))
    return 0


class _ReadOptions(NamedTuple):
    """The options of `read`."""

    stream: str | None
    partition: int | None
    tag: str | None
    types: tuple[str, ...]
    start: int | None
    """None: the first event, or the last one when reading backward."""
    limit: int | None
    backward: bool
    consistency: Consistency


async def _read(target: Target, wanted: _ReadOptions, *, as_json: bool) -> None:
    show = (
        event_line if wanted.stream is not None else tag_line if wanted.tag is not None else partition_line
    )
    show = event_json if as_json else show
    left = wanted.limit
    async with AsyncExitStack() as closing:
        client = await closing.enter_async_context(target.connect())
        if wanted.stream is not None and not as_json:
            await _note_truncation(client, wanted.stream, wanted)
        events = await closing.enter_async_context(aclosing(_events(client, wanted)))
        async for event in events:
            echo(show(event))
            left = None if left is None else left - 1
            if left == 0:
                return


async def _note_truncation(client: Client, stream: str, wanted: _ReadOptions) -> None:
    first = (await client.stream_info(stream, consistency=wanted.consistency)).first_version
    if first > 1:
        note(f"the stream begins at version {first}; its earlier events were deleted")


async def _events(client: Client, wanted: _ReadOptions) -> AsyncGenerator[Event, None]:
    if wanted.stream is not None:
        async for event in client.stream(
            wanted.stream,
            from_version=wanted.start,
            backward=wanted.backward,
            types=wanted.types,
            consistency=wanted.consistency,
            page=min(wanted.limit or PAGE_EVENTS, PAGE_EVENTS),
        ):
            yield event
        return
    start = wanted.start
    options: dict[str, Any] = {
        "limit": min(wanted.limit or PAGE_EVENTS, PAGE_EVENTS),
        "backward": wanted.backward,
        "types": wanted.types,
        "consistency": wanted.consistency,
    }
    while start != 0:
        if wanted.partition is not None:
            page = await client.read_partition(wanted.partition, from_position=start, **options)
            events, start = page.events, page.next_from if page.next_from <= page.last_position else 0
        else:
            assert wanted.tag is not None
            tagged = await client.read_tag(wanted.tag, from_number=start, **options)
            events, start = tagged.events, tagged.next_from
        for event in events:
            yield event
