"""What must hold after every step. The steps themselves check what their commands print.

A clause raises `Violation` for what must never happen, and `NotYet` for work that must still be done. The
clauses are repeated until all of them hold at once, so each step begins with nothing in progress.
"""

import asyncio
from collections import Counter
from collections.abc import Mapping
from pathlib import Path

from allsource.client import Consumer, EventsDeleted, HandlerFailed, NotFound, StreamDeleted
from tests.lifecycle.applications import Group, Member
from tests.lifecycle.cluster import FOUNDERS, PARTITIONS
from tests.lifecycle.conditions import conditions_are_true
from tests.lifecycle.labels import labels_are_found, no_file_holds_removed_labels
from tests.lifecycle.model import Stored
from tests.lifecycle.ordering import causes_come_first, ordered_scan_is_true
from tests.lifecycle.snapshots import snapshots_go_with_their_events, states_are_true
from tests.lifecycle.stored_errors import errors_go_with_their_events, no_file_holds_removed_errors
from tests.lifecycle.timers import final_states_hold, no_file_holds_removed_timers, timers_fire_when_due
from tests.lifecycle.world import NotYet, Violation, World, expect, require


async def check(world: World) -> None:
    """Wait until all clauses hold."""

    async def group_holds(group: Group) -> None:
        for clause in (errors_are_true, effects_happen_once, events_are_handled, status_is_true):
            await clause(world, group)
        await errors_go_with_their_events(world, group)

    async def all_hold() -> None:
        await timers_fire_when_due(world)
        await final_states_hold(world)
        await events_are_readable(world)
        await states_are_true(world, note_expired)
        snapshots_go_with_their_events(world)
        await labels_are_found(world)
        await conditions_are_true(world)
        await ordered_scan_is_true(world, note_expired)
        groups = [world.groups[name] for name in world.model.filters]
        errors = filter(None, await asyncio.gather(*map(group_holds, groups), return_exceptions=True))
        for error in sorted(errors, key=lambda error: isinstance(error, NotYet)):
            raise error
        policies_are_applied(world)

    await world.eventually(all_hold)


# -- events


async def events_are_readable(world: World) -> None:
    """Each acknowledged event is readable with its version and data, unless it was deleted or has expired
    (rule 103). Notes in the model what retention has deleted."""
    model = world.model
    found = await asyncio.gather(*[read(world, stream) for stream in model.streams])
    note_expired(world)
    outdated = model.outdated_snapshots(lambda event: event.deleted)
    for (name, stream), (state, version, events) in zip(model.streams.items(), found, strict=True):
        require(state == stream.state, f"{name} is {state}, and should be {stream.state}")
        require(
            state != "open" or version == stream.version,
            f"{name} has version {version}, not {stream.version}",
        )
        expected = [one for one in model.live() if one.stream == name]
        while len(expected) > len(events):
            oldest = expected.pop(0)
            require(oldest.expired, f"{oldest} is gone, but was neither deleted nor free to expire")
            oldest.deleted = True
            world.seen["snapshot removed" if oldest in outdated else "event expired"] += 1
        got = [(one.id, one.version, one.type, one.data, one.erased) for one in events]
        wanted = [(e.id, e.version, e.type, b"" if e.erased else e.data, e.erased) for e in expected]
        versions = [[one[1] for one in side] for side in (got, wanted)]
        require(
            got == wanted,
            f"{name} differs: it has the versions {versions[0]}, and should have {versions[1]}",
        )
        for event, stored in zip(events, expected, strict=True):
            require(event.labels == stored.visible_labels, f"{stored} has the labels {event.labels}")


async def read(world: World, stream: str) -> tuple[str, int, list]:
    """The state, the version and the events of a stream."""
    try:
        page = await world.client.read_stream(stream, limit=1000)
    except StreamDeleted:
        return "closed", 0, []
    except NotFound:
        return "deleted", 0, []
    return "open", page.current_version, page.events


def may_expire(world: World) -> list[Stored]:
    """The events that the policies may delete now: none that a group still owes, parked or not."""

    def is_owed(event: Stored) -> bool:
        groups = [world.groups[name] for name, one in world.model.filters.items() if one.handles(event)]
        return any(event.key not in group.done and event.key not in group.released for group in groups)

    return list(world.model.over_limit(world.now_us(), is_owed, surely=False))


def must_expire(world: World, *, at_once: bool = False) -> list[Stored]:
    """The events that the policies must delete, soon or `at_once`. A group holds back what is after its
    stored position, and may hold back any event of a partition in which it has parked one."""
    model, groups = world.model, [world.groups[name] for name in world.model.filters]
    behind = [group for group in groups if at_once or not at_work(world, group.name)]
    with_parked = {partition for group in groups for partition, _ in group.parked}

    def is_held(event: Stored) -> bool:
        return event.partition in with_parked or any(
            event.position > group.positions[event.partition] for group in behind
        )

    now_us = 0 if model.may_be_postdated else world.now_us()
    events = model.over_limit(now_us, is_held, surely=True)
    sees_all = len(world.cluster.members) <= FOUNDERS  # `max_bytes` counts a node's own partitions
    return [event for event in events if sees_all or not model.policy_of(event.stream).size]


def note_expired(world: World) -> None:
    for event in () if world.model.suspended else may_expire(world):
        event.expired = True
    for snapshot in world.model.outdated_snapshots(lambda event: event.deleted or event.expired):
        snapshot.expired = True
    for snapshot in world.model.superseded_snapshots():
        snapshot.expired = True


def policies_are_applied(world: World) -> None:
    """The policies delete what exceeds their limits, unless they are suspended (rules 108 and 132)."""
    note_expired(world)
    for event in () if world.model.suspended else must_expire(world):
        raise NotYet(f"{event} has expired, and is still stored")


def no_file_holds_removed_data(world: World, files: Mapping[Path, bytes], removed: list[Stored]) -> None:
    """The files hold nothing of these events (rule 112). They do hold the others, so the search works."""

    def holders(event: Stored) -> list[Path]:
        return [path for path, content in files.items() if event.data[:16] in content]

    kept = [event for event in world.model.live() if not event.erased]
    for event in [event for event in removed if all(event.data != one.data for one in kept)]:
        require(not holders(event), f"{event} was removed, and is still in {holders(event)[:1]}")
    if live := next((event for event in kept if not event.expired), None):
        require(any(map(holders, kept)), f"{live} is gone from every file, or the search does not work")
    world.seen["removed event searched for"] += len(removed)
    no_file_holds_removed_labels(world, files, removed)
    no_file_holds_removed_errors(world, files, removed)
    no_file_holds_removed_timers(world, files)


# -- consumer groups


def at_work(world: World, name: str) -> list[Member]:
    """The members that have the group's filter. Members with a narrower one only wait."""
    return [one for one in world.groups[name].members if one.filter == world.model.filters.get(name)]


def is_excused(world: World, event: Stored) -> bool:
    """Whether a read model may lack the event without an error (rule 156). It may be younger than the
    deletion of the event's stream."""
    return event.erased or (event.deleted and event.version <= world.model.streams[event.stream].deleted_at)


async def rebuild_without_deleted(world: World, group: Group, consumer: Consumer) -> None:
    await consumer.rebuild(group.clear, on_deleted="skip")
    await events_are_readable(world)
    group.done |= {event.key for event in world.model.events.values() if event.deleted}


async def errors_are_true(world: World, group: Group) -> None:
    """A member stops only for a true reason. Its owner then does what the guide says."""
    for member in [member for member in group.members if member.task.done()]:
        await group.stop(member)
        error = member.task.exception()
        if isinstance(error, EventsDeleted):
            await events_are_readable(world)
            partition, last = error.details["partition"], error.details["last"]
            is_false = world.model.has_lost_only_snapshots(partition)
            require(not is_false, f"{group.name} is stopped by a removed snapshot: {error}")
            group.done |= {
                e.key
                for e in world.model.events.values()
                if e.deleted and e.partition == partition and e.position <= last
            }
            group.is_unaccounted = True
            world.seen["group told of deleted events"] += 1
            await world.client.group(group.name).skip(partition, last)
        elif isinstance(error, HandlerFailed) and error.details.get("reason") == "history_changed":
            is_valid = world.model.has(group.reached) and not group.is_unaccounted
            require(not is_valid, f"{group.name} is accused of another history: {error}")
            world.seen["table rebuilt"] += 1
            others = list(group.members)
            await group.stop()
            await rebuild_without_deleted(world, group, member.consumer)
            for other in others:
                group.start(world.client, other.filter)
        elif isinstance(error, HandlerFailed) and error.details.get("stream") in group.failing:
            world.seen["group stopped by its handler"] += 1
            continue
        else:
            raise Violation(f"a member of {group.name} ends with {error!r}") from error
        group.start(world.client, member.filter)
        raise NotYet(f"{group.name} keeps stopping with {error!r}")


async def effects_happen_once(world: World, group: Group) -> None:
    """A table has each effect once, and a group does not work on top of events that the cluster lacks."""
    effects, events = group.effects(), world.model.events
    for key, count in Counter(key for key, _, _ in effects).items():
        require(count == 1, f"{group.name} has applied {events.get(key)} {count} times")
    is_true = world.model.has({key: tuple(place) for key, *place in effects})
    expect(is_true or not at_work(world, group.name), f"{group.name} runs on a table of another history")
    if is_true and "ordered" in group.options:
        causes_come_first(world, [key for key, _, _ in effects], f"the group {group.name}", group.filters)


async def events_are_handled(world: World, group: Group) -> None:
    """A group with members handles or parks each matching event, or reports that it was deleted (rule 103).
    It gets no snapshot."""
    wanted, events = world.model.filters[group.name], world.model.events.values()
    skips = group.options["on_deleted"] == "skip"
    group.done |= {
        e.key for e in events if not wanted.handles(e) or not e.position or (e.deleted and skips)
    }
    group.done |= {e.key for e in events if group.has_table and is_excused(world, e)}
    group.parked = {(one.partition, one.position) for one in await world.client.group(group.name).parked()}
    group.reached |= {event.key: event.place for event in events if event.place in group.parked}
    if at_work(world, group.name):
        for event in events:
            is_accounted = event.key in group.done or event.place in group.parked
            expect(is_accounted, f"{group.name} has not handled {event}, and reports no error")
        group.released = set()


async def status_is_true(world: World, group: Group) -> None:
    """The status says whether members work, and the lag counts the events that the group can still get."""
    name, members = group.name, at_work(world, group.name)
    state = await world.client.group(name).state()
    group.positions = [one.position for one in state.partitions]
    held = sorted(partition for member in members for partition in member.consumer.partitions)
    expect(
        (state.status == "stopped") != bool(members),
        f"{name} is {state.status}, with {len(members)} members",
    )
    expect(not members or held == [*range(PARTITIONS)], f"{name} holds only the partitions {held}")
    matching = filter(world.model.filters[name].matches, world.model.live())
    left = Counter(e.partition for e in matching if e.position > group.positions[e.partition])
    lag = Counter({one.partition: one.lag for one in state.partitions})
    is_true = lag >= left if "notices" in group.options and not members else lag == left  # notices count
    expect(is_true, f"{name} has a lag of {dict(+lag)} by partition, not {dict(left)}")
    expect(not (members and left), f"{name} stalls without an error, with {dict(left)} left by partition")
