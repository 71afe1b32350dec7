"""The errors that groups store: each quotes its event, and goes when that event is erased or deleted."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from tests.lifecycle.applications import Group, quotation_of
from tests.lifecycle.model import Stored
from tests.lifecycle.world import World, expect, require


async def errors_go_with_their_events(world: World, group: Group) -> None:
    """A parked event loses its error at once, and a failure soon."""
    removed = {one.place: one for one in world.model.events.values() if one.deleted or one.erased}
    handle = world.client.group(group.name)
    for clause, records in ((require, await handle.parked()), (expect, (await handle.state()).failures)):
        for record in records:
            if event := removed.get((record.partition, record.position)):
                clause(quotation_of(event.data) not in record.error, f"{group.name} still quotes {event}")
                world.seen["stored error of a removed event"] += 1


def no_file_holds_removed_errors(world: World, files: Mapping[Path, bytes], removed: list[Stored]) -> None:
    kept = {event.data for event in world.model.live() if not event.erased}
    for event in [event for event in removed if event.data and event.data not in kept]:
        quotation = quotation_of(event.data).encode()
        holders = [path for path, content in files.items() if quotation in content]
        require(not holders, f"{event} was removed, and an error in {holders[:1]} still quotes it")
