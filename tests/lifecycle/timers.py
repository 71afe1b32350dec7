"""Timers in a lifecycle run. A stream has at most one, which is due after an hour or two have passed."""

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from allsource.client import NotFound, TimerFired
from tests.lifecycle.model import Ended, Model, Stored, Stream
from tests.lifecycle.world import World, expect, require

NAME = "timeout"
TIMED_STREAMS = ("order-1", "order-2", "log-1")


async def timers_fire_when_due(world: World) -> None:
    """Exactly the timers that are not due are pending (rules 120 to 122), unless they are suspended (rule
    132). Notes in the model the events of the others, whose number
    `oracle.events_are_readable` checks."""
    model = world.model
    pending = {timer.stream: timer async for timer in world.client.scan_timers()}
    for stream in pending.keys() - model.timers.keys():
        require(False, f"the timer of {stream} is pending, but was cancelled or has fired")
    for stream, timer in list(model.timers.items()):
        is_due = timer.due_us <= world.now_us()
        if found := pending.get(stream):
            is_same = (found.due_us, found.event.data, found.labels) == (
                timer.due_us,
                timer.data,
                timer.labels,
            )
            require(is_same, f"the timer of {stream} has changed")
            expect(model.suspended or not is_due, f"the timer of {stream} is due, and has not fired")
            world.seen["timer suspended"] += model.suspended and is_due
            continue
        del model.timers[stream]
        events = []
        with suppress(NotFound):
            events = [event async for event in world.client.stream(stream) if event.data == timer.data]
        if not events and timer.may_be_lost:
            world.seen["timer scavenged before a backup"] += 1
            continue
        require(events, f"the timer of {stream} is lost")
        require(not model.suspended, f"the timer of {stream} fires while it is suspended")
        require(is_due and events[0].timestamp_us >= timer.due_us, f"the timer of {stream} fires early")
        event, place = events[0], (events[0].partition, events[0].position)
        stored = Stored(
            event.id, stream, event.version, event.type, event.data, *place, world.now_us(), world.step
        )
        stored.labels = timer.labels
        model.events[stored.key], model.streams[stream] = stored, Stream(event.version)
        model.ended[stream] = Ended(True, world.step)
        world.seen["timer fired"] += 1


async def final_states_hold(world: World) -> None:
    """The cancellation of a timer that has fired is rejected (rule 122). That writes nothing."""
    for stream in [stream for stream, ended in world.model.ended.items() if ended.has_fired]:
        with suppress(TimerFired):
            await world.client.append(stream, [], cancel_timers=[NAME])
            require(False, f"the timer of {stream} is cancelled after it has fired")


def note_removed(world: World, stream: str) -> None:
    """A removal has cancelled the stream's timer (rule 125), or has forgotten that it fired."""
    model = world.model
    if timer := model.timers.pop(stream, None):
        model.removed_timers.append(timer.data)
    if timer or stream in model.ended:
        model.ended[stream] = Ended(False, world.step)


def may_be_doubtful(model: Model, later: Model) -> bool:
    """Whether a timer of the time of `model` has changed by the `later` time (rule 131)."""
    return any(_differs(stream, model, later) for stream in {*model.timers, *model.ended})


def _differs(stream: str, model: Model, later: Model) -> bool:
    return len({(each.timers.get(stream), each.ended.get(stream)) for each in (model, later)}) > 1


def note_scavenged_history(model: Model, later: Model) -> None:
    """A restore has warned that its time lacks the timers which were superseded by the `later` time."""
    model.commands = {key: one for key, one in model.commands.items() if not _differs(one[0], model, later)}
    for stream, timer in model.timers.items():
        if timer != later.timers.get(stream):
            model.timers[stream] = timer._replace(may_be_lost=True)
    model.ended = {stream: one for stream, one in model.ended.items() if one == later.ended.get(stream)}


def no_file_holds_removed_timers(world: World, files: Mapping[Path, bytes]) -> None:
    """The files hold no data of the timers that a removal has covered (rule 125)."""
    for data in world.model.removed_timers:
        holders = [path for path, content in files.items() if data[:16] in content]
        require(not holders, f"a timer was removed, and is still in {holders[:1]}")
