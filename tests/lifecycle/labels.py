"""The labels that the lifecycle test's appends have, and what must hold for them."""

import asyncio
from collections.abc import Mapping
from pathlib import Path

from tests.lifecycle.model import Stored, key_of
from tests.lifecycle.world import World, require

SHARED = ("customer:1", "customer:2")


def labels_for(first_id: bytes) -> tuple[str, ...]:
    """Three of four appends get a label of their own, which comes first, and some of the shared ones."""
    choice = first_id[0] % 4
    return (first_id[::-1].hex(), *(SHARED[:1], SHARED[1:], SHARED)[choice - 1]) if choice else ()


async def labels_are_found(world: World) -> None:
    """`find` returns exactly the events with the labels that are neither deleted nor erased (rule 103)."""

    async def check(labels: tuple[str, ...]) -> None:
        found = [event async for event in world.client.find(labels=labels)]
        keys = [key_of(event) for event in found]
        wanted = {one.key: one for one in world.model.live() if {*labels} <= {*one.visible_labels}}
        require(len(set(keys)) == len(keys), f"`find` returns an event with {labels} twice")
        for event in found:
            require(key_of(event) in wanted, f"`find` returns {event.stream} version {event.version}")
        for key, event in wanted.items():
            require(key in keys or event.expired, f"`find` misses {event}, which has {labels}")
        times = [event.timestamp_us for event in found]
        require(times == sorted(times), f"`find` returns the events with {labels} out of order")
        world.seen["event found by label"] += len(found)

    await asyncio.gather(check(SHARED[:1]), check(SHARED))


def no_file_holds_removed_labels(world: World, files: Mapping[Path, bytes], removed: list[Stored]) -> None:
    """An append's own label leaves the files with the last of its events (rule 112)."""
    kept = {label for event in world.model.live() for label in event.visible_labels}
    for label in {event.labels[0] for event in removed if event.labels} - kept:
        holders = [path for path, content in files.items() if label.encode() in content]
        require(not holders, f"the label {label} was removed, and is still in {holders[:1]}")
        world.seen["removed label searched for"] += 1
