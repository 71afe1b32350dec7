"""Ordered reading in a lifecycle run.

The run's client reads every stream after each step. So whatever it appends in a step is caused by all
events of earlier steps. The step `react` adds causes within a step.
"""

from collections.abc import Callable, Mapping, Sequence
from operator import attrgetter

from tests.lifecycle.model import Filter, Stored, key_of
from tests.lifecycle.world import World, expect, require


def causes_come_first(
    world: World, keys: Sequence[bytes], reader: str, filters: Mapping[bytes, Filter] | None = None
) -> None:
    """No event that a reader got in this order precedes a cause. A partition that a wrong clock has dated
    in the future voids that promise. `filters` has the filter with which a group got each event: that
    event did not wait for a cause outside it, which a later filter may still select."""
    if world.model.may_be_postdated:
        return
    events = [world.model.events[key] for key in keys if key in world.model.events]
    places = {event.key: number for number, event in enumerate(events)}
    latest: dict[Filter, Stored] = {}
    """For each filter, the effect with the highest step so far."""
    for number, event in enumerate(events):
        for wanted, effect in latest.items():
            is_late = effect.step > event.step and wanted.matches(event)
            require(not is_late, f"{reader} gets {effect} before its cause {event}")
        wanted = Filter() if filters is None else filters[event.key]
        is_early = places.get(event.cause, 0) > number and wanted.matches(events[places[event.cause]])
        require(not is_early, f"{reader} gets {event} before its cause")
        if event.is_effect:
            latest[wanted] = max(latest.get(wanted, event), event, key=attrgetter("step"))


async def ordered_scan_is_true(world: World, note_expired: Callable[[World], None]) -> None:
    """An ordered scan has each readable event once, after its causes."""
    is_due = world.model.may_be_postdated or not world.client.has_given_up_a_timestamp
    require(is_due, "an append was rejected for its timestamp, though no event is dated in the future")
    page = (2, 1000)[world.step % 2]
    keys = [key_of(event) async for event in world.client.scan(ordered=True, page=page)]
    note_expired(world)  # a group may have released events since the streams were read
    require(len(keys) == len(set(keys)), "an ordered scan repeats an event")
    causes_come_first(world, keys, "an ordered scan")
    for event in world.model.events.values():
        if event.deleted:
            require(event.key not in keys, f"an ordered scan has the deleted {event}")
        else:
            check = expect if event.expired else require  # retention may just have deleted it
            check(event.key in keys, f"an ordered scan lacks {event}")
