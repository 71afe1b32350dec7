"""The steps that take and remove snapshots. The oracle loads the states after every step (`snapshots`)."""

from __future__ import annotations

from tests.lifecycle import oracle, timers
from tests.lifecycle.model import Stream
from tests.lifecycle.snapshots import CLASSES, aggregate_of, check_load, prefix_of
from tests.lifecycle.steps import STREAMS, append, only_if, step
from tests.lifecycle.world import World, require

EVERY = 2
LOADED_STREAMS = (*STREAMS[:2], "log-1")


@step(8, stream=LOADED_STREAMS, count=(0, 1, EVERY, EVERY))
async def load_states(world: World, stream: str, count: int) -> None:
    """Append `count` events, and load the stream as each class. That takes the snapshots that are due."""
    model = world.model
    only_if(model.streams.get(stream, Stream()).state != "closed" and (count or stream in model.streams))
    if count:
        await append(world, stream, count)
    for cls in CLASSES:
        await check_load(world, cls, stream, oracle.note_expired, every=EVERY)
    taken = [event for event in model.live(prefix_of(stream)) if event.step == world.step]
    is_due = count >= EVERY and not model.policy_of(stream)
    require(len(taken) == len(CLASSES) or not is_due, f"{stream} gets {len(taken)} snapshots")


@step(5, which=range(3), how=("erase", "delete", "discard"))
async def remove_snapshots(world: World, which: int, how: str) -> None:
    """Call this method of one class's `Aggregate`. No snapshot of the stream is left, of any class."""
    model, aggregate = world.model, aggregate_of(world, CLASSES[0], every=EVERY)
    streams = [stream for stream in LOADED_STREAMS if model.live(prefix_of(stream))]
    only_if(streams)
    stream = streams[which % len(streams)]
    events = model.live(stream)
    only_if(events or how == "discard")
    if how == "erase":
        await aggregate.erase(stream, [events[-1].version])
        events[-1].erased = True
    elif how == "delete":
        await aggregate.delete(stream)
        model.streams[stream].state = "deleted"
        timers.note_removed(world, stream)
        for event in events:
            event.deleted = True
    else:
        await aggregate.discard(stream)
    left = [one.stream for one in await world.client.list_streams(prefix=prefix_of(stream))]
    require(not left, f"`Aggregate.{how}` leaves the snapshots in {left}")
    for snapshot in model.events.values():
        if snapshot.stream.startswith(prefix_of(stream)):
            world.seen["snapshot removed"] += not snapshot.deleted
            snapshot.deleted, model.streams[snapshot.stream].state = True, "deleted"
