"""`allsource groups`: shows the lag of consumer groups, and helps with a group that is stuck."""

import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from math import inf
from typing import Any

import click
import msgspec

from allsource.cli.consumers.group_waits import TIMEOUT_MAX_S, with_progress
from allsource.cli.consumers.skips import Skip, read_skips, skip_lines
from allsource.cli.consumers.stuck_work import check_groups
from allsource.cli.loop import run_loop
from allsource.cli.options import (
    NOTHING_CHANGED,
    confirm,
    dry_run_option,
    json_option,
    start_of,
    yes_option,
)
from allsource.cli.output import echo_json, echo_table, note, say, to_type
from allsource.cli.targets import DurationOption, Target, target_options
from allsource.client import (
    Client,
    ConsumerGroup,
    GroupPartition,
    GroupRetry,
    GroupState,
    NotFound,
    ParkedEvent,
    StreamStanding,
    Unavailable,
)
from allsource.client.client import partition_count
from allsource.client.consuming.log import LOG
from allsource.client.group_names import group_names
from allsource.common.groups.listing import COUNTING_S, standings_of, states_of
from allsource.common.groups.pause_wait import unconfirmed_warning
from allsource.common.groups.stuck import MAX_AGE_S
from allsource.storage.groups.group_records import newest_type, subjects_of
from allsource.storage.groups.partition_reads import PartitionReads, naming_own_partition
from allsource.storage.model.printable import pluralize, printable
from allsource.storage.model.stream_names.groups import check_group, group_exists

_UNITS = ((86_400, "d"), (3600, "h"), (60, "min"))
_GROUPS_AT_ONCE = 16
"""Each reads all partitions at once. More would only make the requests wait, until they time out."""


@click.group()
def groups() -> None:
    """Inspect and control consumer groups."""


def _ask[T](
    target: Target, name: str, question: Callable[[ConsumerGroup], Awaitable[T]], *, deleted: bool = False
) -> T:
    async def ask() -> T:
        async with target.connect() as client:
            await _check_known(client, name, deleted=deleted)
            return await question(client.group(name))

    return run_loop(ask())


async def _check_known(client: Client, name: str, *, deleted: bool) -> None:
    """Raise `NotFound` for a group that never had a member, and unless `deleted` for one that was deleted.
    A mistyped name would otherwise look like a group that has handled nothing."""
    check_group(name)
    with naming_own_partition(name, partition_count(client)):
        newest = await newest_type(client, name)
    if not (group_exists(newest) or (newest and deleted)):
        raise NotFound(f"no consumer group {name!r}; `allsource groups list` shows them", group=name)


def _say_if_idle(state: GroupState) -> None:
    """Say why a change has no effect yet."""
    if state.paused:
        say(f"the group is paused; resume it with `{to_type('groups', 'resume', state.name)}`")
    elif not state.members:
        say("no member is at work now; the group continues when one runs")


@groups.command("list")
@target_options
@json_option()
@click.option(
    "--check",
    is_flag=True,
    help="Exit with status 3 if a group has failed, has parked events, or has an old unhandled one.",
)
@click.option(
    "--max-age",
    "max_age_s",
    type=DurationOption(0),
    metavar="TIME",
    help=f"The age from which --check counts an unhandled event as old; {MAX_AGE_S}s by default.",
)
def list_(target: Target, as_json: bool, check: bool, max_age_s: float | None) -> int:
    """List the groups with their state, members, lag, parked events and errors."""
    if max_age_s is not None and not check:
        raise click.UsageError("--max-age needs --check")
    reads = PartitionReads(allow_partial=True)
    states = run_loop(_states(target, reads, check=check))
    if not as_json:
        echo_groups(states)
    errors = {partition: error.message for partition, error in reads.errors.items()}
    _check_complete(
        errors, "the list lacks the groups that these partitions store, and is incomplete for the others"
    )
    if as_json:
        echo_json([_as_json(state) for state in states])
    if check:
        check_groups(states, MAX_AGE_S if max_age_s is None else max_age_s)
    return 0


def _check_complete(errors: Mapping[int, str], consequence: str) -> None:
    """Raise `Unavailable` with the errors by partition, if there are any. Call it before printing JSON,
    because a program in a pipeline does not see the exit status."""
    if errors:
        lines = [f"partition {each} is unavailable: {error}" for each, error in sorted(errors.items())]
        raise Unavailable("; ".join([*lines, consequence]))


def echo_groups(states: Sequence[GroupState]) -> None:
    """Print one table row per group."""
    columns = ["group", "state", "members", "events behind", "oldest", "parked"]
    rows = [
        [
            state.name,
            state.status,
            str(len(state.members)),
            "unknown" if state.unavailable else _lag_of(state),
            _age_of(state),
            "unknown" if state.unavailable else f"{state.parked:,}",
        ]
        for state in states
    ]
    if any(state.ordered for state in states):
        columns.append("ordered")
        rows = [[*row, "yes" if state.ordered else "no"] for row, state in zip(rows, states, strict=True)]
    if any(state.failures for state in states):
        columns.append("last error")
        rows = [[*row, state.last_error or "-"] for row, state in zip(rows, states, strict=True)]
    echo_table("", columns, rows)
    for state in states:
        for retry in state.retries[:1]:
            say(f"group {state.name} {_retry_text(retry)}")


def _age_of(progress: GroupState | GroupPartition) -> str:
    """The age of the oldest unhandled event."""
    if (age_s := progress.oldest_unhandled_age_s) is None:
        return "unknown"
    unit_s, unit = next((each for each in _UNITS if age_s >= 2 * each[0]), (1, "s"))
    return f"{age_s // unit_s:,.0f} {unit}" if progress.lag else "-"


def _retry_text(retry: GroupRetry) -> str:
    what = f"in partition {retry.partition}"
    if retry.stream:
        what = f"version {retry.version} of stream {retry.stream}"
    if retry.events > 1:
        what = f"a batch of {pluralize(retry.events, 'event')} from {what}"
    return (
        f"is retrying {what} since {retry.since:%Y-%m-%dT%H:%M:%SZ}; attempt {retry.attempt}: {retry.error}"
    )


def _lag_of(progress: GroupState | GroupPartition) -> str:
    return f"{'' if progress.lag_is_exact else '~'}{progress.lag:,}"


async def _states(target: Target, reads: PartitionReads, *, check: bool) -> list[GroupState]:
    client = target.connect()
    if check:
        client._database_use = "follow"
    async with client:
        if check and target.database:
            await client.cluster()  # fails after a move, which leaves every group up to date for good
        return await states_of_groups(client, inf if check else COUNTING_S, reads)  # an estimate has no age


async def states_of_groups(
    client: Client, counting_s: float = COUNTING_S, reads: PartitionReads | None = None
) -> list[GroupState]:
    """The state of every group that the user may see, by name. Lags are estimated after `counting_s`."""
    found = map(client.group, await group_names(client, reads, complete=False))
    return await states_of(found, at_once=_GROUPS_AT_ONCE, counting_s=counting_s, reads=reads)


@groups.command("stream")
@target_options
@click.argument("stream")
@click.argument("names", nargs=-1, metavar="[GROUP]...")
@json_option()
def stream_(target: Target, stream: str, names: tuple[str, ...], as_json: bool) -> int:
    """Show where each group stands with STREAM.

    Name the groups to see only those.
    """

    async def ask() -> list[StreamStanding]:
        async with target.connect() as client:
            for name in names:
                await _check_known(client, name, deleted=False)
            chosen = names or await group_names(client, complete=False)
            return await standings_of(client, stream, map(client.group, chosen))

    standings = run_loop(ask())
    if as_json:
        echo_json([each._asdict() | {"skipped_versions": each.skipped_versions} for each in standings])
    else:
        echo_table("", ("group", "state", "handled up to", "why"), list(map(_standing_row, standings)))
    return 0


def _standing_row(standing: StreamStanding) -> list[str]:
    status, handled = standing.status, f"{standing.handled_version:,} of {standing.current_version:,}"
    why = {
        "retrying": f"{pluralize(standing.attempts, 'attempt')} so far",
        "parked": pluralize(standing.parked, "parked event"),
        "resume": "the group is paused",
        "member": "no member holds its partition",
        "stream": f"behind stream {standing.blocking_stream}",
    }.get(standing.waits_for or status)
    discarded = pluralize(standing.discarded, "discarded event") if standing.discarded else ""
    skipped = ""
    if standing.skipped_versions:
        first, last = standing.skipped_versions
        skipped = (
            f"version {first} was skipped" if first == last else f"versions {first} to {last} were skipped"
        )
    details = "; ".join(filter(None, (skipped, discarded, why, standing.error))) or "-"
    return [
        standing.group,
        "skipped" if skipped and status == "handled" else status.replace("_", " "),
        "-" if status == "outside_filter" else handled,
        details,
    ]


@groups.command()
@target_options
@click.argument("name")
@json_option()
def show(target: Target, name: str, as_json: bool) -> int:
    """Show a group's filter, failures, retries and skips, and where it has work left.

    --json has the member, position and lag of every partition.
    """

    async def ask(group: ConsumerGroup) -> tuple[GroupState, list[Skip]]:
        state = await group.state(allow_partial=True)
        return state, await read_skips(group._access, name, [each.partition for each in state.partitions])

    state, skips = _ask(target, name, ask)
    if not as_json:
        _echo_state(state)
        for line in skip_lines(skips):
            say(line)
    errors = {each.partition: each.error for each in state.unavailable}
    _check_complete(errors, f"the state of group {name!r} is incomplete")
    if as_json:
        echo_json(_as_json(state) | {"skips": [skip._asdict() for skip in skips]})
    return 0


def _echo_state(state: GroupState) -> None:
    name, about = state.name, "" if state.lag_is_exact else "~"
    lag = "lag unknown" if state.unavailable else f"{about}{pluralize(state.lag, 'event')} behind"
    say(f"group {name}: {state.status}, {lag}")
    _echo_folded(state)
    say(f"filter: {state.filter or 'not stored yet'}")
    if state.ordered:
        say("ordered: one member handles all partitions, and any others stand by")
    if state.lag and state.oldest_unhandled_age_s is not None:
        say(f"the oldest unhandled event is {_age_of(state)} old")
    if state.parked:
        say(f"{pluralize(state.parked, 'parked event')}; see `{to_type('groups', 'parked', name)}`")
    for retry in state.retries:
        say(f"the group {_retry_text(retry)}")
    positions = {part.partition: part.position for part in state.partitions}
    for failure in state.failures:
        say(f"partition {failure.partition} failed at {failure.time:%Y-%m-%dT%H:%M:%SZ}: {failure.error}")
        if failure.partition not in positions:
            continue
        first = positions[failure.partition] + 1
        if failure.position and first < failure.position:
            say(
                f"  fix the handler. A skip would also pass over the events from position {first} on, so"
                " let a member handle those first"
            )
        elif failure.position:
            command = to_type("groups", "skip", name, str(failure.partition), str(failure.position))
            say(f"  fix the handler, or skip the event with `{command}`")


def _echo_folded(state: GroupState) -> None:
    """Print a row for each partition with work left, and count the others by member."""
    troubled = {each.partition for each in state.failures} | {each.partition for each in state.retries}
    shown = [part for part in state.partitions if part.lag or part.parked or part.partition in troubled]
    if shown:
        _echo_positions(shown)
    for member, count in Counter(part.member for part in state.partitions if part not in shown).items():
        holder = f"of {member}" if member else "without a member"
        say(f"up to date: {pluralize(count, 'partition')} {holder}")


def _echo_positions(partitions: Sequence[GroupPartition]) -> None:
    rows = [
        [str(part.partition), part.member or "-", f"{part.position:,}", f"{part.newest:,}", _lag_of(part)]
        for part in partitions
    ]
    echo_table("", ("partition", "member", "handled up to", "newest", "behind"), rows)


def _preview(target: Target, name: str, outcome: str, partition: int | None = None) -> int:
    """Show the positions that a change would affect."""
    partitions = _ask(target, name, lambda group: group.state()).partitions
    affected = [part for part in partitions if partition in (None, part.partition)]
    if not affected:
        raise click.UsageError(f"there is no partition {partition}; the last is {len(partitions) - 1}")
    say(f"these positions of group {name} would {outcome}:")
    _echo_positions(affected)
    say(NOTHING_CHANGED)
    return 0


def _as_json(state: GroupState) -> dict[str, Any]:
    partitions = [
        {
            **part._asdict(),
            "lag": part.lag,
            "oldest_unhandled_age_s": part.oldest_unhandled_age_s,
            "parked": part.parked,
        }
        for part in state.partitions
    ]
    return {
        "group": state.name,
        "paused": state.paused,
        "filter": msgspec.to_builtins(state.filter),
        "ordered": state.ordered,
        "lag": state.lag,
        "lag_is_exact": state.lag_is_exact,
        "oldest_unhandled_age_s": state.oldest_unhandled_age_s,
        "parked": state.parked,
        "retries": [{**retry._asdict(), "since": retry.since.isoformat()} for retry in state.retries],
        "partitions": partitions,
        "status": state.status,
        "last_error": state.last_error or None,
        "failures": [{**failure._asdict(), "time": failure.time.isoformat()} for failure in state.failures],
    }


@groups.command()
@target_options
@click.argument("name")
@click.option(
    "--within",
    "within_s",
    type=DurationOption(0.01, TIMEOUT_MAX_S),
    default="10m",
    show_default=True,
    metavar="TIME",
    help="How long the group may take to catch up.",
)
def wait(target: Target, name: str, within_s: float) -> int:
    """Wait until a group has handled all events stored so far.

    Use this as a gate in a deployment. It also waits for a group that is paused or does not exist yet. The
    exit status is 0 if the group has caught up, and 1 if some of the events are parked or the time is up.
    """

    async def caught_up() -> None:
        async with target.connect() as client:
            group = client.group(name)
            await with_progress(group.caught_up(timeout_s=within_s), group.state)

    run_loop(caught_up())
    say(f"group {name} has caught up")
    return 0


@groups.command()
@target_options
@click.argument("name")
def pause(target: Target, name: str) -> int:
    """Pause a group.

    When the command returns, the members start no new events. They finish those that they are handling. It
    waits for a member that does not respond for 10 seconds at most, and then prints a warning.
    """
    LOG.get().addHandler(silent := logging.NullHandler())  # the command prints the warning itself
    try:
        unconfirmed = _ask(target, name, lambda group: group.pause())
    finally:
        LOG.get().removeHandler(silent)
    if unconfirmed:
        note(f"warning: {printable(unconfirmed_warning(name, unconfirmed))}")
    say(f"group {name} is paused; resume it with `{to_type('groups', 'resume', name)}`")
    return 0


@groups.command()
@target_options
@click.argument("name")
def resume(target: Target, name: str) -> int:
    """Resume a paused group."""

    async def change(group: ConsumerGroup) -> GroupState:
        before = await group.state()
        await group.resume()
        return before

    before = _ask(target, name, change)
    if before.paused:
        say(f"group {name} is resumed")
    else:
        say(f"group {name} was not paused; it is {before.status}")
    return 0


@groups.command()
@target_options
@click.argument("name")
@click.option(
    "--to",
    default="start",
    show_default=True,
    metavar="start|end|TIME",
    help="The new position. A date, or a time without a zone, is in UTC.",
)
@click.option("--partition", type=click.IntRange(0), help="Only this partition; all by default.")
@click.option("--only-back", is_flag=True, help="Skip nothing: leave the positions before the new one.")
@dry_run_option("the positions that would be moved")
@yes_option
def reset(
    target: Target, name: str, *, to: str, partition: int | None, only_back: bool, dry_run: bool, yes: bool
) -> int:
    """Move a group's position to repeat or skip events.

    Parked and discarded events after the new position are delivered again.
    """
    start = start_of(to, "--to")
    to += " where it had passed that point" if only_back else ""
    if dry_run:
        return _preview(target, name, f"be reset to {to}", partition)
    if not yes:
        effect = "repeat events" if only_back else "repeat or skip events"
        confirm(f"Reset group {printable(name)} to {to}? Its handlers will {effect}")

    async def change(group: ConsumerGroup) -> list[ParkedEvent]:
        before = set(await group.parked())
        await group.reset(start, partition, only_back=only_back)
        return [one for one in await group.parked() if one in before and partition in (None, one.partition)]

    left = _ask(target, name, change)
    say(f"group {name} was reset to {to}{'' if partition is None else f' in partition {partition}'}")
    if left:
        command = to_type("groups", "parked", name)
        say(f"it still has {pluralize(len(left), 'parked event')}; see `{command}`")
    return 0


@groups.command("accept-gaps")
@target_options
@click.argument("name")
@dry_run_option("the gaps")
def accept_gaps(target: Target, name: str, *, dry_run: bool) -> int:
    """Let a read model continue without deleted events.

    A read model stops before deleted events that it selects and has not handled. This accepts and lists the
    present gaps. A later deletion stops it again.
    """
    gaps = _ask(target, name, lambda group: group.gaps() if dry_run else group.accept_gaps())
    for gap in gaps:
        say(printable(f"{gap.stream}: {', '.join(gap.types) or 'unknown types'}"))
    streams = pluralize(len({gap.stream for gap in gaps}), "stream")
    if not gaps:
        say(f"group {name} has no gaps")
    elif dry_run:
        say(f"group {name} lacks deleted events of {streams}")
    else:
        say(f"group {name} continues without the deleted events of {streams}")
    if dry_run:
        say(NOTHING_CHANGED)
    return 0


@groups.command("reset-filter")
@target_options
@click.argument("name")
def reset_filter(target: Target, name: str) -> int:
    """Let a group return to a narrower filter.

    Use this after you roll back a deployment that widened the filter. The group forgets its stored filter,
    and takes the widest one among its members, even if that leaves a gap. It also forgets whether it is
    ordered.
    """
    _ask(target, name, lambda group: group.reset_filter())
    say(f"group {name} takes the widest filter among its members, and passes over all other events")
    return 0


@groups.command()
@target_options
@click.argument("name")
@click.argument("partition", type=click.IntRange(0))
@click.argument("position", type=click.IntRange(1))
def skip(target: Target, name: str, partition: int, position: int) -> int:
    """Skip events up to and including POSITION of PARTITION.

    Use this to get past an event that the handler keeps failing on.
    """

    async def change(group: ConsumerGroup) -> tuple[GroupState, list[ParkedEvent]]:
        before = await group.state(), await group.parked()
        await group.skip(partition, position)
        return before

    before, waiting = _ask(target, name, change)
    place = f"position {position} of partition {partition}"
    if before.partitions[partition].position >= position:
        if any(event.partition == partition and event.position <= position for event in waiting):
            say(f"group {name} drops the parked events up to {place} that are deleted, and no others")
            say(f"give up any other with `{to_type('groups', 'discard', name, 'STREAM')}`")
        else:
            say(f"nothing was skipped: group {name} is already at or after {place}")
    else:
        say(f"group {name} continues after {place}")
        _say_if_idle(before)
    return 0


@groups.command()
@target_options
@click.argument("name")
@json_option()
def parked(target: Target, name: str, as_json: bool) -> int:
    """List parked (dead-lettered) events and their errors."""

    async def ask(group: ConsumerGroup) -> list[tuple[ParkedEvent, str]]:
        events = await group.parked()
        subjects = await subjects_of(group._store, events)
        return [(event, subjects.get(event[:2], "")) for event in events]

    found = _ask(target, name, ask)
    if as_json:
        echo_json([event._asdict() | ({"about": about} if about else {}) for event, about in found])
        return 0
    echo_table("", ("stream", "version", "type", "attempts", "why"), [_parked_row(*each) for each in found])
    return 0


def _parked_row(event: ParkedEvent, about: str = "") -> list[str]:
    stream = f"{event.stream} (about {about})" if about else event.stream
    return [stream, str(event.version), event.type, str(event.attempts), event.error]


@groups.command()
@target_options
@click.argument("name")
@click.option("--stream", default="", help="Only the parked events of this stream.")
def replay(target: Target, name: str, stream: str) -> int:
    """Deliver parked events to the group again."""

    async def change(group: ConsumerGroup) -> tuple[GroupState, int]:
        return await group.state(), await group.replay(stream)

    before, count = _ask(target, name, change)
    if count:
        say(f"{pluralize(count, 'parked event')} will be delivered again to {name}")
        _say_if_idle(before)
    else:
        say(f"no parked events{f' of stream {stream}' if stream else ''}")
    return 0


@groups.command()
@target_options
@click.argument("name")
@click.argument("stream")
@click.option(
    "--version",
    type=click.IntRange(0),
    help="The event's version. With it, a repeated command never discards another event.",
)
@dry_run_option("the event that would be discarded")
@yes_option
def discard(target: Target, name: str, stream: str, version: int | None, dry_run: bool, yes: bool) -> int:
    """Give up the first parked event of STREAM.

    The event stays in the store, and the group does not handle it. The stream's other parked events are
    delivered again.
    """
    if version is None or dry_run:
        events = _ask(target, name, lambda group: group.parked())
        found = [one for one in events if one.stream == stream and version in (None, one.version)]
        if not found:
            raise NotFound(f"group {name!r} has no such parked event of stream {stream!r}", stream=stream)
        version = found[0].version
        echo_table("", ("stream", "version", "type", "attempts", "why"), [_parked_row(found[0])])
    if dry_run:
        say(NOTHING_CHANGED)
        return 0
    if not yes:
        confirm(
            f"Discard version {version} of {printable(stream)}? Group {printable(name)} will not handle it"
        )

    async def change(group: ConsumerGroup) -> GroupState:
        await group.discard(stream, version)
        return await group.state()

    state = _ask(target, name, change)
    say(f"group {name} has discarded version {version} of stream {stream}, and continues after it")
    _say_if_idle(state)
    return 0


@groups.command()
@target_options
@click.argument("name")
@json_option()
def discarded(target: Target, name: str, as_json: bool) -> int:
    """List the parked events that a group has given up."""
    events = _ask(target, name, lambda group: group.discarded())
    if as_json:
        echo_json([{**event._asdict(), "time": event.time.isoformat()} for event in events])
        return 0
    rows = [[one.stream, str(one.version), one.type, f"{one.time:%Y-%m-%dT%H:%M:%SZ}"] for one in events]
    echo_table("", ("stream", "version", "type", "discarded at"), rows)
    return 0


@groups.command()
@target_options
@click.argument("name")
@dry_run_option("the positions that would be deleted")
@yes_option
def delete(target: Target, name: str, dry_run: bool, yes: bool) -> int:
    """Delete a group's positions.

    Members that join later start as a new group.
    """
    if dry_run:
        return _preview(target, name, "be deleted")
    if not yes:
        confirm(f"Delete group {printable(name)} and its positions?")

    async def change(group: ConsumerGroup) -> tuple[GroupState, bool]:
        before = await group.state(), await group.has_table()
        await group.delete()
        return before

    before, has_table = _ask(target, name, change, deleted=True)
    say(f"group {name} was deleted")
    if has_table:
        say("its positions in your database remain; to use the name again, rebuild the read model")
    if before.members:
        say("it still has members, which create it again; stop them first to delete it for good")
    return 0
