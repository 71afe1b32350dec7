"""The steps of a lifecycle run: what applications and operators do, and what happens to them.

A step acts through the client or a command, checks what that reports, and updates the model. `@step` gives
its weight and the values of its arguments. A step that does not apply calls `only_if` before it acts.
"""

import asyncio
import json
import re
from base64 import b64encode
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple
from uuid import UUID

import aiohttp

from allsource import context
from allsource.client import (
    BINARY,
    AppendResult,
    Condition,
    ConditionFailed,
    Event,
    EventIdConflict,
    EventsDeleted,
    HistoryChanged,
    InvalidRequest,
    Match,
    NewEvent,
    RetentionPolicy,
    StreamAppend,
    StreamDeleted,
    Timer,
    TimerFired,
)
from allsource.node.replica import scavenger
from allsource.storage.model.partition import partition_of
from allsource.storage.model.times import as_datetime, rfc3339
from allsource.typed import Aggregate, Decision, ErasedEvent, Typed
from allsource.typed.commands import id_of_key
from tests.lifecycle import batches, oracle, outbox, quotas, scheduler, snapshots, timers
from tests.lifecycle.applications import (
    FILTERS,
    GROUPS,
    SUBSCRIBERS,
    TYPES,
    WIDER,
    Group,
    Subscriber,
    binary_types,
)
from tests.lifecycle.cluster import FOUNDERS, PARTITIONS, TENANT, TIMEOUT_S, Cluster, files_in
from tests.lifecycle.conditions import SEATS
from tests.lifecycle.labels import labels_for
from tests.lifecycle.model import DATA_BYTES, Ended, Filter, Model, Pending, Stored, Stream, key_of
from tests.lifecycle.ordering import causes_come_first
from tests.lifecycle.stored_errors import resolved_quotations
from tests.lifecycle.world import Backup, World, expect, require
from tests.support.http_workers import call

STREAMS = ("order-1", "order-2", "order-4", "order-eu-1", "log-1", "log-2")
PREFIXES = ("", "order-", "order-eu-", "log-", snapshots.PREFIX)
LIMITS = {"age": ("max_age", "90m"), "count": ("max_count", 2), "bytes": ("max_bytes", 5 * DATA_BYTES)}
HOUR_S, DAY_S = 3600, 86_400
YES_NO, SELDOM = (True, False), (True, False, False, False)


class Step(NamedTuple):
    run: Callable[..., Awaitable[None]]
    weight: float
    arguments: dict[str, Sequence[Any]]


STEPS: dict[str, Step] = {}


def step(weight: float, **arguments: Sequence[Any]) -> Callable[[Any], Any]:
    def register(run: Any) -> Any:
        STEPS[run.__name__] = Step(run, weight, arguments)
        return run

    return register


class NotApplicable(Exception):
    """The step has changed nothing."""


def only_if(condition: object) -> None:
    if not condition:
        raise NotApplicable


def needs_nodes(world: World) -> None:
    only_if(world.cluster.members)


def number_before(words: str, text: str) -> int:
    """The count that a command printed before these words; 0 if it printed none."""
    found = re.search(rf"([\d,]+) (?:{words})", text)
    return int(found[1].replace(",", "")) if found else 0


def is_count_of(events: Sequence[Stored], count: int) -> bool:
    """Whether this is the number of the events, of which retention may just have deleted some."""
    return sum(not event.expired for event in events) <= count <= len(events)


# -- writing


def new_event(world: World, event_type: str, event_id: bytes) -> NewEvent:
    return NewEvent(event_type, world.random.randbytes(DATA_BYTES), encoding=BINARY, id=event_id)


def note_stored(
    world: World, stream: str, events: list[NewEvent], result: AppendResult, labels: tuple[str, ...] = ()
) -> None:
    """Add an acknowledged append to the model."""
    model, now_us = world.model, world.now_us()
    first = model.streams.get(stream, Stream()).version + 1
    require(result.streams[0].first_version == first, f"{stream} should continue at {first}: {result}")
    stored = []
    for n, one in enumerate(events):
        place = result.partition, result.first_position + n
        stored.append(Stored(one.id, stream, first + n, one.type, one.data, *place, now_us, world.step))
        stored[-1].labels = labels
        stored[-1].is_effect = True
    model.events |= {event.key: event for event in stored}
    model.streams[stream] = Stream(stored[-1].version)
    model.appends[events[0].id] = [event.key for event in stored]


@step(20, stream=STREAMS, count=(1, 2, 3, 4))
async def append(world: World, stream: str, count: int) -> None:
    known = world.model.streams.get(stream, Stream())
    events = [new_event(world, TYPES[n % 2], world.random.randbytes(16)) for n in range(count)]
    if count > 2:  # as if the ids were generated, so that only the first is indexed
        events = [tuple.__new__(NewEvent, event) for event in events]
    try:
        expected = "no_stream" if known.state == "deleted" else known.version
        labels = labels_for(events[0].id)
        result = await world.client.append(stream, events, expected, labels=labels)
        note_stored(world, stream, events, result, labels)
    except StreamDeleted:
        require(known.state == "closed", f"{stream} rejects appends, but was not deleted forever")


@step(3)
async def append_everywhere(world: World) -> None:
    await asyncio.gather(*[append(world, stream, 2) for stream in STREAMS])


@step(2)
async def append_batch(world: World) -> None:
    """Append twice to every stream in one HTTP request, and repeat the request."""
    model, ids = world.model, [world.random.randbytes(16) for _ in STREAMS * 2]
    appends = [(stream, new_event(world, TYPES[0], ids.pop())) for stream in STREAMS * 2]
    outcomes, repeated = await batches.send(world, appends), await batches.send(world, appends)
    for (stream, event), outcome, again in zip(appends, outcomes, repeated, strict=True):
        if model.streams.get(stream, Stream()).state == "closed":
            require(outcome["error"]["error"] == StreamDeleted.code, f"{stream} is closed: {outcome}")
            continue
        require(again["status"] == 200, f"the retry of an append to {stream} returns {again}")
        require(again["result"] == outcome.get("result"), f"{stream} gets {outcome}, and then {again}")
        note_stored(world, stream, [event], batches.result_of(outcome), labels_for(event.id))
        next(reversed(model.events.values())).is_effect = False  # this writer has read nothing


def commit_rows(world: World, streams: Sequence[str]) -> list[tuple[str, NewEvent]]:
    """Put an event for each stream into the outbox."""
    appends = [(stream, new_event(world, TYPES[0], world.random.randbytes(16))) for stream in streams]
    outbox.commit(world, appends, (STREAMS[0], new_event(world, TYPES[0], world.random.randbytes(16))))
    return appends


@step(3, is_killed=YES_NO)
async def relay_outbox(world: World, is_killed: bool) -> None:
    """Append to every stream through the outbox. A relay may be killed, and another then takes over."""
    appends = commit_rows(world, STREAMS)
    results, url = await outbox.relay(world, is_killed=is_killed), outbox.url_of(world)
    listed = await world.run("outbox", "list", url, "--json", connects=False)
    held = {row["stream"]: row for row in map(json.loads, listed.stdout.splitlines())}
    for stream, event in appends:
        if world.model.streams.get(stream, Stream()).state == "closed":
            require(held[stream]["error_code"] == StreamDeleted.code, f"{stream} is closed: {held}")
            await world.run("outbox", "discard", url, held[stream]["id"], connects=False)
            world.seen["held row discarded"] += 1
        else:
            require(stream in results, f"the row of {stream} was not stored: {held}")
            note_stored(world, stream, [event], results[stream], labels_for(event.id))
    outbox.require_empty(world)


@step(3)
async def react(world: World) -> None:
    """Append to one stream after the other, while the nodes' clocks differ by up to 2 s."""
    only_if(not world.wrong_clock)
    clocks, model, cause = world.machines.clocks, world.model, b""
    for number, node in enumerate(sorted(world.cluster.members)):
        clocks.set_error(node, number % 3)
    for stream in [name for name in STREAMS * 2 if model.streams.get(name, Stream()).state != "closed"]:
        await append(world, stream, 1)
        event = next(reversed(model.events.values()))
        event.cause, cause = cause, event.key
    for node in world.cluster.members:
        clocks.set_error(node, 0)
    clocks.advance(2)  # so that no event is dated in the future


@step(4, which=range(8), altered=YES_NO)
async def retry_append(world: World, which: int, altered: bool) -> None:
    """Repeat an earlier append, or reuse its ids for other events. Only the former is a duplicate."""
    appends = [[world.model.events[key] for key in keys] for keys in world.model.appends.values()]
    appends = [one for one in appends if one[0].deleted or any(e.erased for e in one)] or appends
    only_if(appends)
    original = appends[which % len(appends)]
    first, events = original[0], [NewEvent(e.type, e.data, encoding=BINARY, id=e.id) for e in original]
    only_if(world.model.streams[first.stream].state != "closed")
    if altered:
        other = TYPES[first.type == TYPES[0]]  # the data cannot be compared once it is scavenged
        events = [new_event(world, other, event.id) for event in original]
    try:
        result = await world.client.append(first.stream, events, labels=first.labels)
    except EventIdConflict:
        require(altered, f"a true retry of {first} is a conflict")
        return
    if result.streams[0].first_version == first.version:
        require(result.duplicate and not altered, f"other events with the id of {first} count as stored")
    else:
        require(original[-1].deleted, f"the id of {first} is stored twice")
        world.seen["id of a deleted event reused"] += 1
        note_stored(world, first.stream, events, result, first.labels)


@step(3, stream=STREAMS[:2], key=("first", "second"))
async def command(world: World, stream: str, key: str) -> None:
    """Run a command with a key, in a context. It acts once, for as long as its event is stored. It
    clears a timer that has ended, which must not prevent that."""
    only_if(world.model.streams.get(stream, Stream()).state != "closed")
    earlier = [event for event in world.model.live(stream) if event.id == id_of_key(stream, key)]
    only_if(earlier or not any(event.erased for event in world.model.live(stream)))
    only_if(world.model.suspended or not world.model.policies)
    event = NewEvent(TYPES[0], world.random.randbytes(DATA_BYTES), encoding=BINARY)
    labels = (world.random.randbytes(16).hex(),)
    events = Typed(world.client, binary_types())
    aggregate = Aggregate(events, Stream, lambda state, _: state, every=0, on_deleted="skip")
    await _command_without_effect(world, aggregate, stream, f"{key} without effect")
    has_ended = stream in world.model.ended and stream not in world.model.timers
    decision = Decision(event, clear_timers=[timers.NAME] if has_ended else [])
    with context(labels=labels):
        result = await aggregate.update(stream, lambda _: decision, key=key)
    if earlier:
        is_repeated = result.duplicate and result.streams[0].first_version == earlier[0].version
        require(is_repeated, f"the command of {earlier[0]} is repeated with the result {result}")
        found = await world.client.lookup(stream, [earlier[0].id])
        is_found = [part.first_version for part in found.values()] == [earlier[0].version]
        require(is_found, f"a lookup of {earlier[0]} returns {found}")
        world.seen["command repeated"] += 1
    elif not result.duplicate:
        note_stored(world, stream, [event._replace(id=id_of_key(stream, key))], result, labels)
    else:
        was_stored = any(each.id == id_of_key(stream, key) for each in world.model.events.values())
        require(was_stored, f"a new command for {stream} counts as stored")


async def _command_without_effect(
    world: World, aggregate: Aggregate[Any, Any], stream: str, key: str
) -> None:
    """It is decided once (rule 153). A restore can lack the timer record, if that was scavenged."""
    decided: list[object] = []
    known = world.model.keys_without_events
    with suppress(ErasedEvent):  # it is raised only if the key is unknown
        await aggregate.update(stream, decided.append, key=key)
        is_right = (stream, key) not in known or not decided or world.model.is_restored
        require(is_right, f"the command {key!r} of {stream} is decided again")
        world.seen["command without effect repeated"] += not decided
        known.add((stream, key))


@step(4, stream=tuple(SEATS), then=("keep", "keep", "erase", "delete"))
async def take_seat(world: World, stream: str, then: str) -> None:
    """Append twice on the condition that a seat is unchanged since one read, and check the other seat."""
    query, (other,) = [Match([SEATS[stream]])], SEATS.keys() - {stream}
    known = world.model.streams.get(other, Stream())
    check = StreamAppend(other, [], known.version if known.state == "open" else "no_stream")
    page = await world.client.read_tag("hall", query=query)
    condition = Condition(query, page.last_number)
    may_expire = world.model.policy_of(stream) is not None
    newest: list[bytes] = []
    await Typed(world.client, binary_types()).update(stream, query, newest.extend, last=1)
    is_newest = newest == [event.data for event in page.events[-1:]]
    require(is_newest or may_expire, f"with last=1, an update of {stream} gets {newest}")
    for is_first in (True, False):
        events = [new_event(world, TYPES[0], world.random.randbytes(16))]
        labels = (world.random.randbytes(16).hex(), SEATS[stream])
        parts = [StreamAppend(stream, events, labels=labels), check]
        try:
            result = await world.client.append_many(parts, fail_if=condition)
        except ConditionFailed as error:
            require(not is_first, f"a condition fails right after its read: {error}")
        else:
            require(is_first or may_expire, f"{stream} was taken twice")
            note_stored(world, stream, events, result, labels)
    if then != "keep" and not may_expire:
        await (erase(world, stream, 0) if then == "erase" else delete(world, stream, False))


@step(6, stream=timers.TIMED_STREAMS, hours=(0.5, 1.5))
async def set_timer(world: World, stream: str, hours: float) -> None:
    """Set or replace a timer, and repeat the request. A postdated partition would fire it late."""
    model = world.model
    only_if(model.streams.get(stream, Stream()).state != "closed" and not model.may_be_postdated)
    event = new_event(world, TYPES[0], world.random.randbytes(16))
    timer = Pending(world.now_us() + int(hours * HOUR_S * 1e6), event.data, labels_for(event.id))
    new = Timer(timers.NAME, as_datetime(timer.due_us), event, timer.labels)
    first, again = [await world.client.append(stream, [], timers=[new]) for _ in range(2)]
    # A call that the client has resent after a change of leader is never called a duplicate.
    is_retry = again.duplicate or again.index == first.index != 0
    require(is_retry and not first.duplicate, f"setting the timer of {stream} returns {first}, {again}")
    model.timers[stream] = timer
    model.ended.pop(stream, None)


@step(3, stream=timers.TIMED_STREAMS, erases=YES_NO)
async def append_with_timer(world: World, stream: str, erases: bool) -> None:
    """The timer gets the labels of its append, so an erasure by label cancels it (rule 125)."""
    model = world.model
    only_if(model.streams.get(stream, Stream()).state != "closed" and not model.may_be_postdated)
    due, event = (new_event(world, TYPES[0], world.random.randbytes(16)) for _ in range(2))
    timer = Pending(world.now_us() + HOUR_S * 500_000, due.data, (due.id[::-1].hex(),))
    new = Timer(timers.NAME, as_datetime(timer.due_us), due)
    result = await world.client.append(stream, event, labels=timer.labels, timers=[new])
    note_stored(world, stream, [event], result, timer.labels)
    model.timers[stream] = timer
    model.ended.pop(stream, None)
    if erases:
        await erase_by_label(world, -1, False)


@step(3, stream=timers.TIMED_STREAMS)
async def cancel_timer(world: World, stream: str) -> None:
    """Append an event that cancels the timer, unless that has fired."""
    model = world.model
    only_if(
        stream in {*model.timers, *model.ended} and model.streams.get(stream, Stream()).state != "closed"
    )
    has_fired = stream in model.ended and model.ended[stream].has_fired
    events = [new_event(world, TYPES[1], world.random.randbytes(16))]
    try:
        result = await world.client.append(stream, events, cancel_timers=[timers.NAME])
    except TimerFired:
        require(has_fired, f"the timer of {stream} is said to have fired")
        world.seen["cancellation after the firing"] += 1
    else:
        require(not has_fired, f"the timer of {stream} is cancelled after it has fired")
        if model.timers.pop(stream, None):
            model.ended[stream] = Ended(False, world.step)
        note_stored(world, stream, events, result)


@step(
    5,
    stream=timers.TIMED_STREAMS,
    changes=("set", "cancel", "set cancel", "cancel set", "cancel set cancel"),
    batch=(1, 2, 5),
    fails=SELDOM,
)
async def schedule(world: World, stream: str, changes: str, batch: int, fails: bool) -> None:
    """Let a batch handler make these changes of a timer, after it has got all earlier commands again."""
    model = world.model
    only_if(model.streams.get(stream, Stream()).state != "closed" and not model.may_be_postdated)
    only_if(model.suspended or not model.policy_of(scheduler.STREAM))
    is_cancelled = stream in model.ended and not model.ended[stream].has_fired
    only_if(changes.startswith("set") or stream in model.timers or is_cancelled)
    for change in changes.split():
        command, timer = new_event(world, TYPES[0], world.random.randbytes(16)), None
        result = await world.client.append(scheduler.STREAM, command)
        note_stored(world, scheduler.STREAM, [command], result)
        if change == "set":
            timer = Pending(world.now_us() + HOUR_S * 500_000, world.random.randbytes(DATA_BYTES), ())
            model.timers[stream] = timer
            model.ended.pop(stream, None)
        elif model.timers.pop(stream, None):
            model.ended[stream] = Ended(False, world.step)
        model.commands[next(reversed(model.events))] = stream, timer
    await scheduler.handle_all_commands(world, batch, fails=fails)


@step(3, cancels=YES_NO)
async def use_quota(world: World, cancels: bool) -> None:
    """Set a timer and append an event as a user with a quota. Cancelling is possible even at the quota."""
    needs_nodes(world)
    model, stream = world.model, quotas.STREAM
    only_if(not model.may_be_postdated and not world.wrong_clock)
    due, event = (new_event(world, TYPES[0], world.random.randbytes(16)) for _ in range(2))
    timer = Pending(world.now_us() + HOUR_S * 1_500_000, due.data, ())
    async with world.cluster.client(TENANT) as client:
        with quotas.charged(world):
            await client.append(stream, [], timers=[Timer(timers.NAME, as_datetime(timer.due_us), due)])
            model.timers[stream] = timer
            model.ended.pop(stream, None)
        with quotas.charged(world):
            note_stored(world, stream, [event], await client.append(stream, event))
            next(reversed(model.events.values())).is_effect = False  # this client has read nothing
        if cancels and model.timers.pop(stream, None):
            await client.append(stream, [], cancel_timers=[timers.NAME])
            model.ended[stream] = Ended(False, world.step)


# -- deleting


async def remove(world: World, events: list[Stored], *words: object) -> None:
    """Run a command that deletes or erases these events, and check its preview and its result."""
    for flag in ("--dry-run", "--yes"):
        count = (await world.json(*words, flag))["events"]
        require(is_count_of(events, count), f"`{words[0]} {flag}` counts {count} events, not {len(events)}")


@step(3, stream=STREAMS, keep=(0, 1, 2))
async def truncate(world: World, stream: str, keep: int) -> None:
    events = world.model.live(stream)[: -keep or None]
    only_if(events)
    await remove(world, events, "truncate", stream, "--before", events[-1].version + 1)
    for event in events:
        event.deleted = True


@step(2, stream=STREAMS, forever=SELDOM)
async def delete(world: World, stream: str, forever: bool) -> None:
    events = world.model.live(stream)
    only_if(events and not (forever and stream in SUBSCRIBERS))
    await remove(world, events, "delete", stream, *["--forever"] * forever)
    world.model.streams[stream].delete("closed" if forever else "deleted")
    timers.note_removed(world, stream)
    for event in events:
        event.deleted = True


@step(3, stream=STREAMS, which=range(3))
async def erase(world: World, stream: str, which: int) -> None:
    events = [event for event in world.model.live(stream) if not event.erased]
    only_if(events)
    event = events[which % len(events)]
    await remove(world, [event], "erase", stream, "--version", event.version)
    event.erased = True


@step(2, which=range(8), is_shared=YES_NO)
async def erase_by_label(world: World, which: int, is_shared: bool) -> None:
    """Erase one append by its own label, or all events that share another of its labels."""
    labelled = [event for event in world.model.live() if event.visible_labels]
    only_if(labelled)
    # The model has concurrent appends in the order of their responses, which differs between runs.
    labelled.sort(key=lambda event: (event.step, event.stream != STREAMS[0], event.stream))
    label = labelled[which % len(labelled)].labels[-1 if is_shared else 0]
    events = [event for event in labelled if label in event.labels]
    await remove(world, events, "erase", "--label", label)
    for stream in [stream for stream, timer in world.model.timers.items() if label in timer.labels]:
        timers.note_removed(world, stream)
    for event in events:
        event.erased = True


# -- retention


async def change_policies(world: World, policies: dict[str, RetentionPolicy], *words: object) -> None:
    """Run a `retention` command that leads to these policies, and check its preview."""
    model = world.model
    pending = {event.key for event in model.live() if event.expired}
    model.policies = policies
    least = len({event.key for event in oracle.must_expire(world, at_once=True)} - pending)
    most = len({event.key for event in oracle.may_expire(world)} | pending)
    text = (await world.run("retention", *words, "--yes")).text
    require(model.suspended or re.search("deletes .*events? of", text), f"there is no preview: {text}")
    shown = number_before("events? of", text)
    require(
        model.suspended or least <= shown <= most,
        f"the preview shows {shown} events, not {least} to {most}",
    )
    world.seen["preview with events"] += shown > 0


@step(4, prefix=PREFIXES, limit=tuple(LIMITS), ignore_groups=SELDOM)
async def set_policy(world: World, prefix: str, limit: str, ignore_groups: bool) -> None:
    name, value = LIMITS[limit]
    policy = RetentionPolicy(prefix, **{name: value}, wait_for_groups=not ignore_groups)
    only_if(policy != world.model.policies.get(prefix))
    options = f"--{name.replace('_', '-')}", value, *["--ignore-groups"] * ignore_groups
    await change_policies(world, world.model.policies | {prefix: policy}, "set", prefix, *options)


@step(2, which=range(4))
async def remove_policy(world: World, which: int) -> None:
    policies = dict(world.model.policies)
    only_if(policies)
    removed = policies.pop(sorted(policies)[which % len(policies)])
    await change_policies(world, policies, "remove", removed.prefix)


@step(6)
async def resume_policies(world: World) -> None:
    only_if(world.model.suspended)
    world.model.suspended = False
    await change_policies(world, world.model.policies, "resume")


@step(4)
async def scavenge(world: World) -> None:
    """`scavenge --wait` succeeds only if no file holds removed data, and otherwise names the obstacle."""
    removed = [event for event in world.model.events.values() if event.deleted or event.erased]
    resolved = await resolved_quotations(world)
    report = json.loads((await world.run("scavenge", "--wait", "--json", may_fail=True)).stdout)
    if not world.cluster.is_complete:
        require(not report["ok"], "`scavenge --wait` succeeds while a node is down")
        return
    if not report["ok"]:
        for name in {one["name"] for node in report["nodes"] for one in node.get("checkpoints", ())}:
            world.seen["checkpoint named by scavenge"] += 1
            await world.run("checkpoint", "remove", name, may_fail=True)  # a newer node lacks it
        await world.run("scavenge", "--wait")
    for snapshot in world.model.outdated_snapshots(lambda event: event.deleted):
        snapshot.deleted = snapshot.expired = True
        removed.append(snapshot)
    oracle.no_file_holds_removed_data(world, await world.cluster.stored_bytes(), removed)
    require(not resolved & await resolved_quotations(world), "a resolved error still quotes its event")
    world.seen["resolved error removed"] += len(resolved)


@step(1)
async def checkpoint(world: World) -> None:
    needs_nodes(world)
    only_if(world.cluster.is_complete and not world.cluster.postgres)
    await world.run("checkpoint", f"step-{world.step}")


# -- consumer groups


def existing(world: World, name: str) -> Group:
    only_if(name in world.model.filters)
    return world.groups[name]


async def join(world: World, group: Group, wanted: Filter) -> None:
    """Start a member that has the group's filter, or brings a new one. Its owner accepts a true gap."""
    member = group.start(world.client, wanted)

    async def has_begun() -> None:
        expect(member.task.done() or member.consumer.partitions, f"{group.name} gives a member no work")

    if wanted != (old := world.model.filters.get(group.name)):
        await world.eventually(has_begun)
        error = member.task.exception() if member.task.done() else None
        if old and isinstance(error, InvalidRequest) and error.details.get("reason") == "filter_gap":
            events = world.model.events.values() if group.has_table else world.model.live()
            is_true = any(wanted.handles(e) and not old.matches(e) for e in events)
            require(is_true, f"{group.name} is refused for a gap that it does not have: {error}")
            world.seen["gap of a wider filter refused"] += 1
            await group.stop()
            await world.client.group(group.name).reset_filter()
            member = group.start(world.client, wanted)
            await world.eventually(has_begun)
    world.model.filters[group.name] = wanted


@step(8, name=tuple(GROUPS), filter=tuple(FILTERS))
async def start_member(world: World, name: str, filter: str) -> None:
    """`filter` is that of a new group."""
    only_if(len(world.groups[name].members) < 2)
    await join(world, world.groups[name], world.model.filters.get(name, FILTERS[filter]))


@step(3, name=tuple(GROUPS), abruptly=SELDOM)
async def stop_member(world: World, name: str, abruptly: bool) -> None:
    group = world.groups[name]
    only_if(group.members)
    await group.stop(group.members[0], abruptly=abruptly)


@step(4, name=tuple(GROUPS))
async def widen_filter(world: World, name: str) -> None:
    """A rolling deploy: the old members keep running beside one with a wider filter, if it has no gap."""
    group = existing(world, name)
    wider = [FILTERS[WIDER[key]] for key in WIDER if FILTERS[key] == world.model.filters[name]]
    only_if(wider)
    await join(world, group, wider[0])
    world.seen["members with different filters"] += len(group.members) > 1
    await append_everywhere(world)


@step(2, name=tuple(GROUPS), filter=("payments", "orders", "logs", "several"))
async def replace_filter(world: World, name: str, filter: str) -> None:
    """A member whose filter conflicts gets an error. The filter changes once the others have stopped."""
    group, wanted = existing(world, name), FILTERS[filter]
    old = world.model.filters[name]
    only_if(wanted != old)
    if oracle.at_work(world, name) and not (old.has_streams_of(wanted) or wanted.has_streams_of(old)):
        member = group.start(world.client, wanted)

        async def has_ended() -> None:
            expect(member.task.done(), f"{name} accepts a member whose filter conflicts")

        await world.eventually(has_ended)
        require(isinstance(member.task.exception(), InvalidRequest), f"{name}: {member.task.exception()!r}")
        world.seen["conflicting filter rejected"] += 1
    await group.stop()
    await world.client.group(name).reset_filter()
    await join(world, group, wanted)


@step(3, name=tuple(GROUPS))
async def wait_for_group(world: World, name: str) -> None:
    """When `groups wait` succeeds, the new events are handled. It fails if an event is parked."""
    group = existing(world, name)
    only_if(oracle.at_work(world, name) and not group.failing)
    only_if(not world.wrong_clock and not world.model.may_be_postdated)
    await append_everywhere(world)
    output = await world.run("groups", "wait", name, may_fail=True)
    require(bool(output.status) == bool(group.parked), f"{name} parks {group.parked}: {output.text}")
    for event in filter(world.model.filters[name].matches, world.model.live()):
        require(event.step < world.step or event.key in group.done, f"{name} has not handled {event}")


@step(6, name=tuple(GROUPS), stream=STREAMS)
async def break_handler(world: World, name: str, stream: str) -> None:
    existing(world, name).failing.add(stream)
    await append(world, stream, 2)


@step(6, name=tuple(GROUPS), fixed=(True, True, False))
async def replay(world: World, name: str, fixed: bool) -> None:
    """Replay the parked events, usually after the handler was fixed."""
    group, handle = existing(world, name), world.client.group(name)
    parked = await handle.parked()
    only_if(parked or group.failing)
    if fixed:
        group.failing.clear()
    shown = number_before("parked event", (await world.run("groups", "replay", name)).stdout)
    require(shown == len(parked), f"`groups replay` counts {shown} events, not {len(parked)}")
    world.seen["parked event replayed"] += len(parked) * fixed

    async def is_replayed() -> None:
        await oracle.errors_are_true(world, group)
        left = [one for one in await handle.parked() if one.stream not in group.failing]
        expect(not left, f"{name} does not replay {left[:1]}")

    if oracle.at_work(world, name):
        await world.eventually(is_replayed)


@step(3, name=tuple(name for name, options in GROUPS.items() if options["poison"] == "park"))
async def discard(world: World, name: str) -> None:
    """Give up the first parked event of a stream on which the handler fails. The command runs twice."""
    group, handle = existing(world, name), world.client.group(name)
    live = {event.place: event for event in world.model.live()}
    firsts = {one.stream: one for one in reversed(await handle.parked())}.values()
    found = [one for one in firsts if one.stream in group.failing and one[:2] in live]
    only_if(found)
    first = found[0]
    for _ in range(2):
        await world.run("groups", "discard", name, first.stream, "--version", str(first.version), "--yes")
    group.done |= {live[first[:2]].key}
    require(first[:2] not in [one[:2] for one in await handle.parked()], f"{name} still parks {first}")
    require(first[:5] in [one[:5] for one in await handle.discarded()], f"{name} has no record of {first}")
    world.seen["parked event discarded"] += 1


@step(2, name=tuple(GROUPS), to=("start", "start", "end"))
async def reset_group(world: World, name: str, to: str) -> None:
    group = existing(world, name)
    only_if(oracle.at_work(world, name) or not group.has_table)
    if to == "end":
        group.done |= {
            event.key for event in world.model.events.values() if event.place not in group.parked
        }
        group.is_unaccounted = True
    elif not group.has_table:
        group.done = set()
    output = await world.run("groups", "reset", name, "--to", to, "--yes", may_fail=True)
    require(bool(output.status) == (group.has_table and to == "start"), f"`groups reset`: {output.text}")


@step(2, name=tuple(name for name, options in GROUPS.items() if "table" in options))
async def rebuild_table(world: World, name: str) -> None:
    """Rebuild while the members run. That needs consent if events that the group needs are gone."""
    group = existing(world, name)
    only_if(oracle.at_work(world, name))
    wanted, consumer, _ = oracle.at_work(world, name)[0]
    events = [event for event in world.model.events.values() if event.stream.startswith(wanted.prefix)]
    events = [event for event in events if not event.is_snapshot]
    try:
        await consumer.rebuild(group.clear)
    except EventsDeleted as error:
        require(any(e.deleted or e.expired for e in events), f"{name} is not rebuilt: {error}")
        world.seen["rebuild told of deleted events"] += 1
        await oracle.rebuild_without_deleted(world, group, consumer)
    else:
        lost = [e for e in events if e.deleted and wanted.handles(e) and not oracle.is_excused(world, e)]
        is_strict = group.options["on_deleted"] == "raise"
        require(not (is_strict and lost), f"{name} is rebuilt without a word of deleted events")


@step(1)
async def restore_table(world: World) -> None:
    """Restore a read model under its running members, from a dump that lacks its last transaction. No
    event follows, so only a probe can notice."""
    group = existing(world, "totals")
    only_if(oracle.at_work(world, group.name) and group.effects() and not group.is_unaccounted)
    key, partition, position = group.effects()[-1]
    only_if(key in world.model.events and not group.failing)
    only_if(world.model.events[key].step > world.moved_at)  # an older dump has the database's positions
    with group.database as database:
        database.execute("DELETE FROM effects WHERE key = ?", [key])
        older = "position = ?, generation = generation - 1 WHERE name = ? AND partition = ?"
        database.execute(f"UPDATE allsource_marks SET {older}", [position - 1, group.name, partition])
    group.done.remove(key)
    group.released.add(key)


@step(1, name=tuple(GROUPS))
async def delete_group(world: World, name: str) -> None:
    group = existing(world, name)
    await group.stop()
    await world.run("groups", "delete", name, "--yes")
    del world.model.filters[name]
    group.start_over()


# -- subscriptions


@step(6, name=tuple(SUBSCRIBERS))
async def subscribe(world: World, name: str) -> None:
    """Resume from the stored cursor, and read up to the end."""
    model, subscriber, selection = world.model, world.subscribers[name], SUBSCRIBERS[name]
    selected = Filter(selection.get("prefix", selection.get("stream", "")))
    expected = [
        e
        for e in model.events.values()
        if selected.matches(e) and e.position and e.key not in subscriber.passed
    ]
    is_continued, got = model.has(subscriber.passed), []
    try:
        async with (
            asyncio.timeout(TIMEOUT_S),
            world.client.subscribe(**selection, after=subscriber.cursor) as events,
        ):
            async for batch in events.batches():
                got += [key_of(event) for event in batch.events if not event.stream.startswith("$")]
                if batch.caught_up:
                    break
    except HistoryChanged as error:
        require(subscriber.cursor not in model.cursors, f"the valid cursor of {name} is rejected: {error}")
        world.seen["cursor of another history"] += 1
        world.subscribers[name] = Subscriber()
        return
    require(
        is_continued, f"the cursor of {name} has passed events that this cluster lacks, and is accepted"
    )
    if selection.get("ordered"):
        causes_come_first(world, got, f"the subscriber {name}")
    missed = [event for event in expected if event.key not in got]
    require(
        sorted(got) == sorted(e.key for e in expected if e.key in got and not e.deleted),
        f"{name} gets a deleted or repeated event",
    )
    for event in missed:
        require(event.deleted or event.expired, f"the subscriber {name} has skipped {event}")
    missed = [event for event in missed if not event.is_snapshot]
    is_false = events.deleted and model.has_lost_only_snapshots()
    require(not is_false, f"{name} is told of {events.deleted} deleted events, which are snapshots")
    require(
        events.deleted >= len(missed),
        f"{name} is told of {events.deleted} deleted events, not {len(missed)}",
    )
    world.seen["subscriber told of deleted events"] += bool(missed)
    subscriber.passed |= {event.key: event.place for event in expected}
    subscriber.cursor = batch.cursor
    model.cursors.add(batch.cursor)


# -- backup and restore


@step(5, full=SELDOM)
async def backup(world: World, full: bool) -> None:
    needs_nodes(world)
    only_if(world.model.events)
    moment, directory = world.moment(), world.cluster.backups
    taken = await world.json("backup", "create", directory, *["--full"] * full)
    earlier = [one for one in world.moments if any(event.position for event in one.model.events.values())]
    world.backups.append(Backup(taken["id"], directory, moment, earlier))


@step(1, keep=(1, 2))
async def prune(world: World, keep: int) -> None:
    directory = world.cluster.backups
    old = [one for one in world.backups if one.directory == directory][:-keep]
    only_if(old)
    for flag in ("--dry-run", "--yes"):
        shown = await world.json("backup", "prune", directory, "--keep", keep, flag, connects=False)
        require(
            shown["backups"] == [one.id for one in old], f"`backup prune {flag}` names {shown['backups']}"
        )
    world.backups = [one for one in world.backups if one not in old]


@step(1, interrupted=SELDOM)
async def purge_backups(world: World, interrupted: bool) -> None:
    """The manual's way to remove deleted data from the backups. The full backup may lose its quorum."""
    cluster, is_begun = world.cluster, False
    only_if(cluster.is_complete and cluster.backups.exists())
    removed = [event for event in world.model.events.values() if event.deleted or event.erased]
    await scavenge(world)
    if interrupted:
        await cluster.kill(*(down := sorted(cluster.members)[1:]))
        words = "backup", "create", cluster.backups, "--full", "--config", cluster.config, "--timeout", 0.3
        output = await world.run(*words, may_fail=True, connects=False)
        require(output.status, "a backup succeeds without a quorum")
        is_begun = "--full" not in output.text
        await start_nodes(world, *down)
    await backup(world, full=not is_begun)
    await prune(world, keep=1)
    oracle.no_file_holds_removed_data(world, dict(files_in(cluster.backups)), removed)


async def stop_members(world: World) -> dict[str, list[Filter]]:
    """Stop the members of all groups. Returns the filters of those that were at work."""
    running = {name: [member.filter for member in oracle.at_work(world, name)] for name in world.groups}
    await asyncio.gather(*[group.stop() for group in world.groups.values()])
    return running


async def wait_until_members_have_left(world: World) -> None:
    async def have_left() -> None:
        """The member of an HTTP worker that could not leave stays until its lease ends."""
        for name in world.groups:
            state = await world.client.group(name).state()
            expect(not any(each.member for each in state.partitions), f"group {name} still has a member")

    await world.eventually(have_left)


async def change_cluster(world: World, model: Model, cluster: Cluster) -> dict[str, list[Filter]]:
    """Abandon the current cluster for another. Returns the filters of the members that were running."""
    running = await stop_members(world)
    await world.client.close()
    await world.cluster.remove()
    # These events are lost, although their timers may fire, or have fired, into the same positions there.
    pending = {timer.data for timer in model.timers.values()}
    lost = {
        key
        for key, event in world.model.events.items()
        if event.data in pending or model.events.get(key, event).step != event.step
    }
    for name, group in world.groups.items():
        group.is_unaccounted |= not lost.isdisjoint(group.reached)
        group.released = set(model.done.get(name, ()))
        group.done = group.done if group.has_table else set(group.released)
        group.is_unaccounted |= model.origin != world.model.origin
    if world.wrong_clock:
        await fix_clock(world)
    world.model = model
    await world.enter(cluster)
    return running


async def restart_members(world: World, running: dict[str, list[Filter]]) -> None:
    await world.eventually(lambda: timers.timers_fire_when_due(world))
    await oracle.events_are_readable(world)
    for event in world.model.live():
        event.expired = False  # no policy is in force here
    await start_members(world, running)


async def start_members(world: World, running: dict[str, list[Filter]]) -> None:
    for name, filters in running.items():
        for wanted in filters:
            await join(world, world.groups[name], world.model.filters.get(name, wanted))


async def interrupt_restore(world: World, chosen: Backup, cluster: Cluster, *words: object) -> None:
    """Run a restore that cannot read the start of the last partition."""
    files = {
        path: path.read_bytes() for path in chosen.directory.glob(f"segments/*-{PARTITIONS - 1}-1.log")
    }
    for path, content in files.items():
        path.write_bytes(bytes(len(content)))
    output = await world.run(*words, may_fail=True, connects=False)
    require(output.status, "`restore` accepts a damaged file")
    for path, content in files.items():
        path.write_bytes(content)
    if (directory := cluster.directory / "n1").exists():
        output = await world.run("verify", "--data-dir", directory, may_fail=True, connects=False)
        require(output.status, "an unfinished restore passes `verify`")


@step(4, back=(0, 0, 1, 2), until=(0, 0, 1, 3, 6), undelete=SELDOM)
async def restore(world: World, back: int, until: int, undelete: bool, before_deletion: str = "") -> None:
    """Restore the backup that is `back` from the newest, or the time `until` steps before it. If a stream
    was deleted in the next step, `before_deletion` can name it in place of that time. It undoes no
    deletion unasked, and names what is missing (rules 127, 128 and 130)."""
    only_if(world.backups)
    chosen = world.backups[max(0, len(world.backups) - 1 - back)]
    moment, point = chosen.moment, ("--backup", chosen.id)
    if until and chosen.earlier:
        moment = chosen.earlier[max(0, len(chosen.earlier) - 1 - until)]
        point = (
            ("--before-deletion", before_deletion)
            if before_deletion
            else ("--until", rfc3339(moment.time_us))
        )
    model, cluster = deepcopy(moment.model), world.new_cluster(on_rocksdb=True)
    words = "restore", chosen.directory, "--into", cluster.config, *point, "--json"
    await interrupt_restore(world, chosen, cluster, *words, *["--undelete"] * undelete)
    output = await world.run(*words, *["--undelete"] * undelete, may_fail=True, connects=False)
    if output.status and not undelete and "--undelete" in output.text:
        output, undelete = await world.run(*words, "--undelete", may_fail=True, connects=False), True
    newest = [one for one in world.backups if one.directory == chosen.directory][-1].moment.model
    if output.status:
        is_doubtful = "--revive-timers" in output.text and timers.may_be_doubtful(model, newest)
        require(is_doubtful, f"`restore` fails: {output.text}")
        world.seen["restore refused for a timer"] += 1
        return
    report = json.loads(output.stdout)
    world.seen["restore that resumes"] += report["resumed_events"] > 0
    missing = {one["stream"]: one for one in report.get("missing", ())}
    for event in model.live():
        later, named = newest.events[event.key], missing.get(event.stream, {})
        event.deleted = event.version <= (named.get("deleted") or (0, 0))[1]
        is_erased = any(first <= event.version <= last for first, last in named.get("erased", ()))
        was_removed = later.deleted or later.erased != event.erased
        if event.deleted or is_erased > event.erased:
            require(was_removed or later.expired, f"`restore` leaves out {event}, which nobody removed")
            world.seen["restore names a missing event"] += 1
        elif was_removed:
            require(undelete or event.expired, f"`restore` undoes the removal of {event} unasked")
            world.seen["restore undeletes an event"] += 1
        event.erased |= is_erased
    world.seen[f"restore {point[0]}"] += 1
    world.seen["restore that loses events"] += not model.has({e.key: e.place for e in world.model.live()})
    model.suspended, model.is_restored = report["suspended"], True
    require(
        model.suspended or not (model.policies or report["pending_timers"]), "`restore` suspends nothing"
    )
    require(
        report["pending_timers"] <= len(model.timers), f"`restore` counts {report['pending_timers']} timers"
    )
    if any("scavenged history" in warning for warning in report["warnings"]):
        timers.note_scavenged_history(model, newest)
        model.charged = 0, model.charged[1]  # the total is a mark
    running = await change_cluster(world, model, cluster)
    for stream in missing:  # scavenging may have left no trace of its version at that time
        state, version, events = await oracle.read(world, stream)
        note_placeholders(world, events, missing[stream]["erased"])
        if state == "open" and version > model.streams.get(stream, Stream()).version:
            model.streams[stream] = Stream(version)
    await restart_members(world, running)


def note_placeholders(world: World, events: list[Event], named: list[list[int]]) -> None:
    """An event that a restore has named as erased (rule 128) may have another id, type and position. The
    original then counts as deleted, because a read model can still have its effects."""
    model, previous = world.model, None
    originals = {(one.stream, one.version): one for one in model.live()}
    for event in events:
        original = originals.get((event.stream, event.version))
        previous = original or previous
        if key_of(event) in model.events or not any(low <= event.version <= high for low, high in named):
            continue
        place = {"version": event.version, "position": event.position}
        new = replace(previous, id=event.id, type=event.type, erased=True, deleted=False, **place)
        new.is_effect, new.cause = False, b""
        stored = list(model.events.values())
        stored.insert(stored.index(previous) + 1, new)
        model.events, previous = {one.key: one for one in stored}, new
        if original:
            original.deleted = True
            model.appends = {key: keys for key, keys in model.appends.items() if original.key not in keys}
        for group in world.groups.values():
            group.done |= {new.key, (original or new).key}
        world.seen["placeholder with another id"] += 1


async def replace_leader(world: World, stream: str) -> None:
    """Give the preferred leader of a stream's partition an empty disk."""
    partitions = (await world.client.cluster())["partitions"]
    node = partitions[partition_of(stream, PARTITIONS)]["wanted"][0]
    await world.cluster.discard(node)

    async def is_down() -> None:
        states = {each["id"]: each["state"] for each in (await world.client.cluster())["nodes"]}
        expect(states[node] == "down", f"{node} is still {states[node]}")

    await world.eventually(is_down)
    await world.run("cluster", "replace", node, "--yes", "--no-wait", *world.cluster.target, connects=False)
    await start_nodes(world, node)
    await world.run("cluster", "apply", world.cluster.config, "--yes", connects=False)
    world.seen["leader replaced"] += 1


@step(1, stream=STREAMS, how=("delete", "truncate"), scavenges=SELDOM, replaces=SELDOM)
async def undo_deletion(
    world: World, stream: str, how: str, scavenges: bool, replaces: bool = False
) -> None:
    """Delete a stream's events between two backups, and restore to just before that. Only `scavenge` loses
    the events that the first backup lacks, even if the stream's leader is new since that backup
    (rules 117, 118 and 130)."""
    needs_nodes(world)
    model = world.model
    only_if(world.cluster.is_complete and not (world.wrong_clock or model.may_be_postdated))
    only_if(model.streams.get(stream, Stream()).state != "closed")
    policy = model.policy_of(stream)
    only_if(not policy or not (policy.max_count or policy.max_bytes))  # it would delete the new events
    await append(world, stream, 2)
    await oracle.check(world)
    await backup(world, full=False)
    if replaces:
        await replace_leader(world, stream)
    await append(world, stream, 3)
    await oracle.check(world)
    expected = [event.key for event in model.live(stream) if not event.erased][: -3 if scavenges else None]
    world.moments.append(world.moment())
    await (delete(world, stream, forever=False) if how == "delete" else truncate(world, stream, keep=0))
    await (scavenge(world) if scavenges else asyncio.sleep(2 * scavenger.ROUND_S))
    await oracle.check(world)
    world.moments.append(world.moment())
    await backup(world, full=False)
    await restore(world, back=0, until=1, undelete=True, before_deletion=stream)
    if world.model is not model:  # otherwise a timer has prevented the restore
        back = [event.key for event in world.model.live(stream) if not event.erased]
        require(back == expected, f"{len(back)} of {len(expected)} events of {stream} are back")
        world.seen["deletion undone"] += 1


# -- export and import


def exported(world: World) -> set[bytes]:
    """The ids of the events in the cluster's export."""
    file = world.cluster.export
    lines = map(json.loads, file.read_text().splitlines() if file.exists() else ())
    return {UUID(line["id"]).bytes + line["version"].to_bytes(4) for line in lines if "data" in line}


def is_stored_again(world: World, event: Stored) -> bool:
    """Whether a late retry has stored this deleted event a second time. An import takes that for it."""
    return event.deleted and any(
        twin.id == event.id and (twin.erased or event.erased or twin.data == event.data)
        for twin in world.model.live(event.stream)
    )


@step(3)
async def export(world: World) -> None:
    """Export the cluster, or add what is new to its export."""
    before = exported(world)
    new = [event for event in world.model.live() if event.key not in before]
    shown = number_before("events? exported", (await world.run("export", world.cluster.export)).text)
    require(is_count_of(new, shown), f"`export` counts {shown} events, not {len(new)}")
    require(len(exported(world) - before) == shown, f"`export` counts {shown} events, and writes others")


@step(2, again=YES_NO)
async def import_again(world: World, again: bool) -> None:
    """Import the cluster's own export. That changes nothing (rule 136), and deleted events do not count as
    present."""
    in_file = exported(world)
    only_if(in_file)
    listed = [event for event in world.model.events.values() if event.key in in_file]
    present = [event for event in listed if not event.deleted or is_stored_again(world, event)]
    text = (
        await world.run(
            "import", world.cluster.export, "--new-times", "--skip-deleted", *["--again"] * again
        )
    ).text
    new, there, skipped = (
        number_before(words, text) for words in ("events? imported", "w.* there", "skipped")
    )
    is_true = not new and is_count_of(present, there) and there + skipped == len(in_file)
    require(is_true, f"{len(present)} of {len(in_file)} events are present, but `import` says: {text}")
    world.seen["import over deleted events"] += skipped > 0


@step(4)
async def import_undelete(world: World) -> None:
    """Bring the deleted events of the export back as copies, once, except for snapshots. The next export
    begins a new file."""
    model, in_file = world.model, exported(world)
    lost = [e for e in model.events.values() if e.deleted and e.key in in_file]
    lost = [event for event in lost if not is_stored_again(world, event)]
    only_if(len({event.id for event in lost}) == len(lost))  # events with one id have one copy
    lost = [event for event in lost if model.streams[event.stream].state != "closed"]
    only_if(lost and (model.suspended or not model.policies))
    world.seen["undelete that skips a snapshot"] += any(event.is_snapshot for event in lost)
    lost = [event for event in lost if not event.is_snapshot]
    await export(world)
    for count in (len(lost), 0):
        text = (
            await world.run(
                "import",
                world.cluster.export,
                "--undelete-unverified",
                "--skip-deleted",
                "--handle-again=*",
            )
        ).text
        require(number_before("undeleted(?! as)", text) == count, f"{count} events are deleted: {text}")
    copies = {(event.stream, event.version): event async for event in world.client.scan()}
    for event in lost:
        version = model.streams[event.stream].version + 1
        require(copy := copies.get((event.stream, version)), f"{event} was not brought back")
        stored = Stored(
            copy.id,
            event.stream,
            version,
            event.type,
            event.data,
            copy.partition,
            copy.position,
            world.now_us(),
            world.step,
            event.erased,
            labels=event.labels,
        )
        model.events[stored.key], model.streams[event.stream] = stored, Stream(version)
    world.cluster.export.unlink()


@step(2)
async def import_csv(world: World) -> None:
    """Import shuffled rows with `--sort`, twice. Nothing else may write meanwhile, because the times of a
    partition never decrease."""
    model = world.model
    streams = [name for name in STREAMS if model.streams.get(name, Stream()).state != "closed"]
    only_if(streams and (model.suspended or not model.policies))
    only_if(not world.wrong_clock and not model.may_be_postdated)
    running = await stop_members(world)
    await wait_until_members_have_left(world)
    first_us = world.now_us()
    events = [new_event(world, TYPES[n % 2], world.random.randbytes(16)) for n in range(6)]
    history = [(world.random.choice(streams), event, first_us + n) for n, event in enumerate(events)]
    rows = [
        f"{stream},{one.type},{UUID(bytes=one.id)},{rfc3339(time_us)},base64,{b64encode(one.data).decode()}"
        + ',"{}"'.format(json.dumps(labels_for(one.id)).replace('"', '""'))
        for stream, one, time_us in world.random.sample(history, len(history))
    ]
    file = world.directory / "history.csv"
    file.write_text("\n".join(["stream,type,id,timestamp,encoding,data,labels", *rows]))
    for count in (len(rows), 0):
        text = (await world.run("import", file, "--sort", "--new-events", "--assume-new=*")).text
        require(number_before("events? imported", text) == count, f"{count} rows are new: {text}")
    found = {(event.stream, event.version): event async for event in world.client.scan()}
    for stream, event, time_us in history:
        version = model.streams.get(stream, Stream()).version + 1
        row = found.get((stream, version))
        is_next = row and (row.id, row.timestamp_us) == (event.id, time_us)
        require(is_next, f"{stream} version {version} is not the row of {rfc3339(time_us)}")
        place = row.partition, row.position
        stored = Stored(event.id, stream, version, event.type, event.data, *place, time_us, world.step)
        stored.labels = labels_for(event.id)
        model.events[stored.key], model.streams[stream] = stored, Stream(version)
    await start_members(world, running)


@step(1, stream=STREAMS, by_field=YES_NO, restores=SELDOM)
async def import_overlap(world: World, stream: str, by_field: bool, restores: bool) -> None:
    """Import rows, delete them, and import a file that repeats some of them. Only its new row is stored
    (rule 137)."""
    model, file = world.model, world.directory / "rows.csv"
    only_if(model.streams.get(stream, Stream()).state != "closed" and not world.wrong_clock)
    only_if(model.suspended or not model.policies)
    events = [new_event(world, TYPES[0], world.random.randbytes(16)) for _ in range(4)]
    prefix, options = ("row-", ["--id=id", "--new-events"]) if by_field else ("", ["--new-events"])

    async def load(listed: list[NewEvent], new: list[NewEvent]) -> None:
        model = world.model  # a restore replaces it
        rows = [
            f"{stream},{e.type},{prefix}{e.id.hex()},base64,{b64encode(e.data).decode()}" for e in listed
        ]
        file.write_text("\n".join(["stream,type,id,encoding,data", *rows]))
        first = model.streams.get(stream, Stream()).version + 1
        text = (await world.run("import", file, "--skip-deleted", "--assume-new", stream, *options)).text
        found = (await world.client.read_stream(stream, from_version=first)).events
        require([row.data for row in found] == [e.data for e in new], f"{len(new)} rows are new: {text}")
        require(by_field or [row.id for row in found] == [e.id for e in new], "the rows have other ids")
        for row in found:
            place = row.partition, row.position, world.now_us(), world.step
            stored = Stored(row.id, stream, row.version, row.type, row.data, *place)
            model.events[stored.key], model.streams[stream] = stored, Stream(row.version)

    running = await stop_members(world)
    await load(events[:3], events[:3])
    await truncate(world, stream, 0)
    if world.cluster.is_complete and not model.timers:
        await pass_time(world)  # beyond the deduplication window
        world.seen["import that overlaps expired rows"] += 1
    if restores:
        await start_members(world, running)
        await oracle.check(world)
        await backup(world, full=False)
        await restore(world, back=0, until=0, undelete=False)
        running = await stop_members(world)
    await load(events[1:], events[3:])
    await start_members(world, running)


def without_events(file: Path) -> str:
    """The header, the cursors and the timers of an export, if it exists."""
    lines = file.read_text().splitlines(keepends=True) if file.exists() else []
    kept = '{"allsource_export":', '{"cursor":', '{"timer":', '{"ended_timers":'
    return "".join(line for line in lines if line.startswith(kept))


@step(1, keep_times=YES_NO)
async def migrate(world: World, keep_times: bool = False) -> None:
    """Move to a new cluster by export and import. Streams keep their versions and deletions, and causes
    stay before their effects. The timers of the export's earlier runs then change nothing
    (rules 133, 135 and 139)."""
    only_if(world.model.events and not (keep_times and world.model.may_be_postdated))
    if len({event.id for event in world.model.events.values()}) < len(world.model.events):
        world.cluster.export.unlink(missing_ok=True)  # an import stops at an id that its file has twice
    earlier = without_events(world.cluster.export)
    await export(world)
    file, old = world.cluster.export, deepcopy(world.model)
    model = Model(len(world.clusters), old.events, old.streams, timers=old.timers, ended=old.ended)
    model.commands, model.keys_without_events = old.commands, old.keys_without_events
    running = await change_cluster(world, model, world.new_cluster())
    await world.run("import", file, "--keep-times" if keep_times else "--new-times")
    outbox.release(world)
    if '{"timer":' in earlier:
        (older := world.directory / "older.jsonl").write_text(earlier)
        text = (await world.run("import", older, "--new-times", "--partial", "--again")).text
        world.seen["timer of an older export"] += "later export" in text
    found = {key_of(event): event.position async for event in world.client.scan()}
    snapshots.note_import(world)
    for event in model.events.values():
        event.position = found.get(event.key, 0)
        if not keep_times:
            event.time_us, event.step, event.is_effect = world.now_us(), world.step, False
            event.cause = b"" if old.may_be_postdated else event.cause
    world.seen["migration with deletions"] += any(event.deleted for event in model.events.values())
    await restart_members(world, running)


# -- nodes and clocks


async def start_nodes(world: World, *nodes: str) -> None:
    world.model.may_be_postdated |= bool(world.wrong_clock)
    await world.cluster.start(*nodes)


@step(2, which=range(4))
async def kill_node(world: World, which: int) -> None:
    """Kill a node during appends. It stays down until `restart_node`."""
    needs_nodes(world)
    cluster = world.cluster
    only_if(cluster.is_complete)
    await asyncio.gather(
        append_everywhere(world), cluster.kill(sorted(cluster.members)[which % len(cluster.members)])
    )


@step(8)
async def restart_node(world: World) -> None:
    only_if(not world.cluster.is_complete)
    await start_nodes(world, *world.cluster.members.keys() - world.cluster.running)
    if len(world.cluster.members) > FOUNDERS:  # its replicas may have moved
        await until_placed(world, lost=set())


async def until_placed(world: World, lost: set[str]) -> None:
    """Wait until exactly these nodes are marked as lost, and the others have all replicas."""

    async def is_placed() -> None:
        view = await world.client.cluster()
        marked = {node["id"] for node in view["nodes"] if node["lost"]}
        expect(marked == lost, f"the lost nodes are {marked}, not {lost}")
        hosts = {node for part in view["partitions"] for node in part["replicas"]}
        expect(hosts == world.cluster.members.keys() - lost, f"the replicas are on {hosts}")
        moves = view["rebalance"]
        expect(not (moves["moves"] or moves["under_replicated"]), f"the moves do not end: {moves}")

    await world.eventually(is_placed)


@step(1, which=range(3))
async def toggle_cordon(world: World, which: int) -> None:
    """Cordon a node, or uncordon the one that is cordoned."""
    needs_nodes(world)
    only_if(world.cluster.is_complete)
    nodes = (await world.client.cluster())["nodes"]
    node = next((node for node in nodes if node["cordoned"]), nodes[which % len(nodes)])
    verb = "uncordon" if node["cordoned"] else "cordon"
    await world.run("cluster", verb, node["id"], *world.cluster.target, connects=False)

    async def has_taken_effect() -> None:
        view = await world.client.cluster()
        cordoned = {each["id"] for each in view["nodes"] if each["cordoned"]}
        expect(cordoned == ({node["id"]} if verb == "cordon" else set()), f"after `{verb}`: {cordoned}")
        expect(cordoned.isdisjoint(part["owner"] for part in view["partitions"]), "a cordoned node leads")

    await world.eventually(has_taken_effect)


@step(2, which=range(4))
async def move_partitions(world: World, which: int) -> None:
    """Add a fourth node, on a new machine or as a second process, or remove one of four."""
    needs_nodes(world)
    cluster = world.cluster
    only_if(cluster.is_complete)
    if len(cluster.members) == FOUNDERS:
        await start_nodes(world, cluster.add_process() if which % 2 else cluster.add_member())
    else:
        # A machine's first node cannot leave without its second one.
        removable = cluster.second_processes or sorted(cluster.members)
        del cluster.members[removable[which % len(removable)]]
        cluster.write_config()
    await world.run("cluster", "apply", cluster.config, "--yes", connects=False)
    for node in cluster.running.keys() - cluster.members.keys():
        await cluster.discard(node)
    members = {node["id"] for node in (await world.client.cluster())["nodes"]}
    require(members == cluster.members.keys(), f"`cluster apply` is done, but the members are {members}")


@step(0.5)
async def pause_a_move(world: World) -> None:
    """Add a fourth node during a pause. It gets no replica until the cluster resumes."""
    needs_nodes(world)
    cluster = world.cluster
    only_if(cluster.is_complete and len(cluster.members) == FOUNDERS)
    founders, founder_url = set(cluster.members), cluster.running_url()
    await world.run("cluster", "pause", *cluster.target, connects=False)
    await start_nodes(world, cluster.add_member())
    await world.run("cluster", "apply", cluster.config, "--yes", "--no-wait", connects=False)
    await world.heartbeats(10)
    async with aiohttp.ClientSession() as http:  # the new node knows only the target replicas
        view = await call(http, "GET", f"{founder_url}/v1/cluster")
    hosts = {node for part in view["partitions"] for node in part["replicas"]}
    require(view["paused"], "the status does not show the pause")
    require(hosts <= founders, f"during a pause, the replicas have moved to {hosts}")
    await world.run("cluster", "resume", *cluster.target, connects=False)
    await world.run("cluster", "apply", cluster.config, "--yes", connects=False)


@step(0.3)
async def apply_to_new_machines(world: World) -> None:
    """A file that names only new nodes founds an empty cluster, which is not a move."""
    needs_nodes(world)
    only_if(not world.wrong_clock)
    other = world.new_cluster()
    await other.found()
    output = await world.run("cluster", "apply", other.config, "--yes", may_fail=True, connects=False)
    require(output.status, "`cluster apply` succeeds on a cluster that does not hold the events")
    await other.remove()


@step(3)
async def pass_time(world: World) -> None:
    """An hour passes on all clocks."""
    only_if(world.cluster.is_complete and not world.wrong_clock)
    world.machines.clocks.advance(HOUR_S)
    await world.heartbeats(3)


@step(1, which=range(4), error_s=(-DAY_S, DAY_S))
async def break_clock(world: World, which: int, error_s: int) -> None:
    needs_nodes(world)
    only_if(not world.wrong_clock)
    world.wrong_clock = sorted(world.cluster.members)[which % len(world.cluster.members)]
    world.machines.clocks.set_error(world.wrong_clock, error_s)
    await world.heartbeats(3)


@step(2)
async def fix_clock(world: World) -> None:
    only_if(world.wrong_clock)
    world.machines.clocks.set_error(world.wrong_clock, 0)
    world.wrong_clock = ""
    await world.heartbeats(3)
