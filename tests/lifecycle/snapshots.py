"""The states that a lifecycle run loads through `Aggregate`, and what must hold for them.

A snapshot is an event, which readers get, policies delete and exports copy. So the model records it like
any other. A state is a hash of its events, so it differs if any of them does, and a file search finds it.
"""

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import reduce
from hashlib import sha256
from typing import Any
from unittest.mock import patch

from allsource.client import StreamDeleted
from allsource.typed import Aggregate, Typed, loading
from tests.lifecycle.applications import binary_types
from tests.lifecycle.model import Stored, Stream
from tests.lifecycle.world import World, expect, require

PREFIX = "snapshots-"


@dataclass(frozen=True)
class Order:
    digest: str = "order"


@dataclass(frozen=True)
class Invoice:
    digest: str = "invoice"


CLASSES = (Order, Invoice)
"""Each has its own snapshots of a stream."""


def evolve(state: Any, data: bytes | None) -> Any:
    """`data` is None for an erased event."""
    return type(state)(sha256(state.digest.encode() + (data or b"")).hexdigest())


def fold(cls: type, events: Iterable[Stored]) -> Any:
    return reduce(evolve, [None if event.erased else event.data for event in events], cls())


def aggregate_of(
    world: World, cls: type, *, every: int = 0, evolve: Callable[[Any, Any], Any] = evolve
) -> Aggregate[Any, Any]:
    with patch.object(loading, "EVERY", 1):  # so that `every=0` uses the snapshots of a few events too
        return Aggregate(
            Typed(world.client, binary_types()),
            cls,
            evolve,
            schema_version=1,
            every=every,
            on_deleted="skip",
        )


def prefix_of(stream: str) -> str:
    """What the names of a stream's snapshot streams begin with."""
    return f"{PREFIX}{stream}~"


async def check_load(
    world: World, cls: type, stream: str, note_expired: Callable[[World], None], *, every: int = 0
) -> None:
    """`load` returns what the model's events fold to. The model learns of a snapshot that it takes."""
    known, applied = world.model.streams[stream], []

    def counting(state: Any, data: bytes | None) -> Any:
        applied.append(data)
        return evolve(state, data)

    aggregate = aggregate_of(world, cls, every=every, evolve=counting)
    try:
        state, version = await aggregate.load(stream)
    except StreamDeleted:
        require(known.state == "closed", f"{stream} cannot be loaded, but was not deleted forever")
        return
    if every:
        await note_snapshots(world, stream, aggregate.stream_of(stream))
    note_expired(world)
    events = [event for event in world.model.live() if event.stream == stream]
    expired = max((n for n, event in enumerate(events, 1) if event.expired), default=0)
    counts = {fold(cls, events[n:]): len(events) - n for n in range(expired + 1)}  # they may just have gone
    require(state in counts, f"the {cls.__name__} of {stream} is not what its events fold to")
    wanted = known.version if known.state == "open" else 0
    require(version == wanted, f"{stream} is loaded at version {version}, not {wanted}")
    world.seen["state loaded from a snapshot"] += len(applied) < counts[state]


async def note_snapshots(world: World, stream: str, name: str) -> None:
    """Add the new events of one of the snapshot streams of `stream` to the model."""
    model = world.model
    if not await world.client.list_streams(prefix=name):
        return
    page = await world.client.read_stream(name, from_version=model.streams.get(name, Stream()).version + 1)
    for event in page.events:
        place = event.partition, event.position, world.now_us(), world.step
        stored = Stored(event.id, name, event.version, event.type, event.data, *place)
        stored.folded = tuple((one.key, one.erased) for one in model.live() if one.stream == stream)
        model.events[stored.key], model.streams[name] = stored, Stream(event.version)
        world.seen["snapshot taken"] += 1


def note_import(world: World) -> None:
    """An import repeats the removals of a stream in several commands. A snapshot that is checked between
    them does not match its stream, so the store may remove it (rule 107)."""
    model = world.model
    for stream in {event.stream for event in model.events.values() if event.deleted or event.erased}:
        for snapshot in model.live(prefix_of(stream)):
            snapshot.expired = True


def snapshots_go_with_their_events(world: World) -> None:
    """A user's removal takes the snapshots that have its events (rule 107). Retention may leave them."""
    for snapshot in world.model.outdated_snapshots(lambda event: event.deleted and not event.expired):
        expect(False, f"a removal leaves the snapshot {snapshot}")


async def states_are_true(world: World, note_expired: Callable[[World], None]) -> None:
    """Each stream that has ever had a snapshot loads as its events fold. These loads take no snapshot."""
    names = world.model.streams
    streams = [stream for stream in names if any(name.startswith(prefix_of(stream)) for name in names)]
    await asyncio.gather(*[check_load(world, cls, one, note_expired) for one in streams for cls in CLASSES])
