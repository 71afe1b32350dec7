"""`allsource groups`: consumer groups, how far they are, and what can be done about one that is stuck."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from datetime import datetime
from typing import Any, TypeVar

import click

from allsource.cli.loop import run_loop
from allsource.cli.output import echo_json, echo_table, require_person, say, to_type
from allsource.cli.targets import Target, target_options
from allsource.client import Client, ConsumerGroup, GroupState, NotFound, ParkedEvent
from allsource.storage.model.groups import check_group, group_exists, group_of_stream, stream_of_group
from allsource.storage.model.partition import GROUPS
from allsource.storage.model.printable import printable
from allsource.storage.subscriptions.subscription import Start

_T = TypeVar("_T")
_JSON = click.option("--json", "as_json", is_flag=True, help="JSON instead of text.")
_YES = click.option("--yes", is_flag=True, help="Do not ask.")


@click.group()
def groups() -> None:
    """Consumer groups: how far they are, and what they have set aside."""


def _ask(target: Target, name: str, question: Callable[[ConsumerGroup], Awaitable[_T]]) -> _T:
    async def ask() -> _T:
        async with target.connect() as client:
            await _check_known(client, name)
            return await question(client.group(name))

    return run_loop(ask())


async def _check_known(client: Client, name: str) -> None:
    """A group that nobody was ever in is a typing error, and would look like one that has done nothing."""
    check_group(name)
    try:
        await client.stream_info(stream_of_group(name))
    except NotFound:
        raise NotFound(
            f"no consumer group {name!r}; `allsource groups list` shows them", group=name
        ) from None


@groups.command("list")
@target_options
@_JSON
def list_(target: Target, as_json: bool) -> int:
    """All groups, their members and how much is in front of them."""
    states = run_loop(_states(target))
    if as_json:
        echo_json([_as_json(state) for state in states])
    else:
        echo_groups(states)
    return 0


def echo_groups(states: Sequence[GroupState]) -> None:
    """A line for each group."""
    rows = [
        [state.name, "paused" if state.paused else "works", str(len(state.members)), f"{state.lag:,}"]
        for state in states
    ]
    echo_table("", ("group", "state", "members", "events behind"), rows)


async def _states(target: Target) -> list[GroupState]:
    async with target.connect() as client:
        return await states_of_groups(client)


async def states_of_groups(client: Client) -> list[GroupState]:
    """All groups that there are, by name."""
    streams = await client.list_streams(prefix=GROUPS, limit=None)
    names = [name for one in streams if (name := group_of_stream(one.stream))]
    known = []
    for name in names:
        newest = (await client.read_stream(stream_of_group(name), limit=1, backward=True)).events[0]
        if group_exists(newest.type):
            known.append(name)
    return list(await asyncio.gather(*[client.group(name).state() for name in known]))


@groups.command()
@target_options
@click.argument("name")
@_JSON
def show(target: Target, name: str, as_json: bool) -> int:
    """Who has which partition, and how far it is."""
    state = _ask(target, name, lambda group: group.state())
    if as_json:
        echo_json(_as_json(state))
        return 0
    say(f"group {state.name}: {'paused' if state.paused else 'works'}, {state.lag:,} events behind")
    rows = [
        [str(one.partition), one.member or "-", f"{one.position:,}", f"{one.newest:,}", f"{one.lag:,}"]
        for one in state.partitions
    ]
    echo_table("", ("partition", "member", "handled up to", "newest", "behind"), rows)
    return 0


def _as_json(state: GroupState) -> dict[str, Any]:
    partitions = [{**one._asdict(), "lag": one.lag} for one in state.partitions]
    return {"group": state.name, "paused": state.paused, "lag": state.lag, "partitions": partitions}


@groups.command()
@target_options
@click.argument("name")
def pause(target: Target, name: str) -> int:
    """Have the members finish what they have begun, and begin nothing more."""
    _ask(target, name, lambda group: group.pause())
    say(f"group {name} rests; `{to_type('groups', 'resume', name)}` lets it go on")
    return 0


@groups.command()
@target_options
@click.argument("name")
def resume(target: Target, name: str) -> int:
    """Let a paused group go on."""
    _ask(target, name, lambda group: group.resume())
    say(f"group {name} works")
    return 0


@groups.command()
@target_options
@click.argument("name")
@click.option("--to", default="start", show_default=True, metavar="start|end|TIME", help="Where to go on.")
@click.option("--partition", type=click.IntRange(0), help="Only this one; all by default.")
@_YES
def reset(target: Target, name: str, to: str, partition: int | None, yes: bool) -> int:
    """Have events handled again from some point on, or passed over."""
    start = _start_of(to)
    if not yes:
        require_person("--yes does it")
        question = f"group {printable(name)}: go on at {to}? Its handlers get events again, or miss some"
        click.confirm(question, abort=True, err=True)
    _ask(target, name, lambda group: group.reset(start, partition))
    say(f"group {name} goes on at {to}")
    return 0


def _start_of(text: str) -> Start:
    if text in ("start", "end"):
        return "beginning" if text == "start" else "end"
    try:
        moment = datetime.fromisoformat(text)
    except ValueError:
        moment = None
    if moment is None or moment.tzinfo is None:
        raise click.UsageError(f"--to is start, end, or a time like 2026-01-31T12:00:00Z, not {text!r}")
    return moment


@groups.command()
@target_options
@click.argument("name")
@click.argument("partition", type=click.IntRange(0))
@click.argument("position", type=click.IntRange(1))
def skip(target: Target, name: str, partition: int, position: int) -> int:
    """Pass over everything up to POSITION of PARTITION: for an event at which the handler fails."""
    _ask(target, name, lambda group: group.skip(partition, position))
    say(f"group {name} goes on behind position {position} of partition {partition}")
    return 0


@groups.command()
@target_options
@click.argument("name")
@_JSON
def parked(target: Target, name: str, as_json: bool) -> int:
    """Events that the group has set aside, and why."""
    events = _ask(target, name, lambda group: group.parked())
    if as_json:
        echo_json([event._asdict() for event in events])
        return 0
    echo_table(
        "", ("stream", "version", "type", "attempts", "why"), [_parked_row(event) for event in events]
    )
    return 0


def _parked_row(event: ParkedEvent) -> list[str]:
    return [event.stream, str(event.version), event.type, str(event.attempts), event.error]


@groups.command()
@target_options
@click.argument("name")
@click.option("--stream", default="", help="Only those of this stream.")
def replay(target: Target, name: str, stream: str) -> int:
    """Have the events handled now that were set aside."""
    count = _ask(target, name, lambda group: group.replay(stream))
    say(f"{count} events are handled again by the members of {name}" if count else "nothing is set aside")
    return 0


@groups.command()
@target_options
@click.argument("name")
@_YES
def delete(target: Target, name: str, yes: bool) -> int:
    """Forget how far a group is. Members that come later begin anew."""
    if not yes:
        require_person("--yes does it")
        click.confirm(f"forget how far group {printable(name)} is?", abort=True, err=True)
    _ask(target, name, lambda group: group.delete())
    say(f"group {name} is forgotten")
    return 0
