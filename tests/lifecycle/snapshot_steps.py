"""The steps that take and remove snapshots. The oracle loads the states after every step (`snapshots`)."""

from tests.lifecycle import oracle, timers
from tests.lifecycle.model import Stream
from tests.lifecycle.snapshots import CLASSES, check_load, prefix_of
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


@step(5, which=range(3), how=("erase", "delete", "truncate"))
async def remove_snapshots(world: World, which: int, how: str) -> None:
    """Remove events of a stream that has snapshots. The oracle waits until the store has removed those."""
    model, client = world.model, world.client
    streams = [stream for stream in LOADED_STREAMS if model.live(prefix_of(stream))]
    only_if(streams)
    stream = streams[which % len(streams)]
    events = model.live(stream)
    only_if(events)
    if how == "erase":
        await client.erase(stream, [events[0].version])
        events[0].erased = True
    elif how == "truncate":
        await client.truncate(stream, events[0].version + 1)
        events[0].deleted = True
    else:
        await client.delete(stream)
        model.streams[stream].state = "deleted"
        timers.note_removed(world, stream)
        for event in events:
            event.deleted = True
