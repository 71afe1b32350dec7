"""The errors that groups store: each quotes its event, and goes when that event is erased or deleted."""

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from allsource.client import NotFound
from allsource.storage.model.stream_names.groups import PARKED, parked_stream
from tests.lifecycle.applications import Group, quotation_of
from tests.lifecycle.cluster import PARTITIONS
from tests.lifecycle.model import Stored
from tests.lifecycle.world import World, expect, require


async def errors_go_with_their_events(world: World, group: Group) -> None:
    """A parked event loses its error at once, and a failure soon (rule 107)."""
    removed = {one.place: one for one in world.model.events.values() if one.deleted or one.erased}
    handle = world.client.group(group.name)
    for clause, records in ((require, await handle.parked()), (expect, (await handle.state()).failures)):
        for record in records:
            if event := removed.get((record.partition, record.position)):
                clause(quotation_of(event.data) not in record.error, f"{group.name} still quotes {event}")
                world.seen["stored error of a removed event"] += 1


async def resolved_quotations(world: World) -> set[bytes]:
    """The ids of the links that quote an event which is no longer parked."""
    quotations, found = {quotation_of(one.data).encode() for one in world.model.events.values()}, set()
    for name in world.groups:
        links = []
        for partition in range(PARTITIONS):
            with suppress(NotFound):
                stream = world.client.stream(parked_stream(name, partition, PARTITIONS), types=[PARKED])
                links += [link async for link in stream if any(each in link.data for each in quotations)]
        parked = {each[:2] for each in await world.client.group(name).parked()}
        found |= {link.id for link in links if (link.partition, link.json()["position"]) not in parked}
    return found


def no_file_holds_removed_errors(world: World, files: Mapping[Path, bytes], removed: list[Stored]) -> None:
    """The files hold no stored error that quotes a removed event (rule 107)."""
    kept = {event.data for event in world.model.live() if not event.erased}
    for event in [event for event in removed if event.data and event.data not in kept]:
        quotation = quotation_of(event.data).encode()
        holders = [path for path, content in files.items() if quotation in content]
        require(not holders, f"{event} was removed, and an error in {holders[:1]} still quotes it")
