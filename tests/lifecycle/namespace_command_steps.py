"""The step in which an operator hands a team its events, and erases them."""

import json

from tests.lifecycle import timers
from tests.lifecycle.cluster import NAMESPACES
from tests.lifecycle.steps import needs_nodes, only_if, step
from tests.lifecycle.world import World, require


@step(1, name=tuple(each.name for each in NAMESPACES))
async def erase_namespace(world: World, name: str) -> None:
    """Export a namespace and erase it. The oracle then finds all other events unchanged."""
    needs_nodes(world)
    model, prefixes = world.model, next(each.stream_prefixes for each in NAMESPACES if each.name == name)
    own = [event for event in model.events.values() if event.stream.startswith(prefixes)]
    only_if(own)

    file = world.directory / "namespace.jsonl"
    await world.run("export", file, "--namespace", name)
    lines = [line for line in map(json.loads, file.read_text().splitlines()) if "position" in line]
    file.unlink()
    found = {(line["stream"], line["version"]) for line in lines}
    stored = {
        (event.stream, event.version)
        async for event in world.client.scan()
        if event.stream.startswith(prefixes)
    }
    known = {(event.stream, event.version) for event in own}
    require(stored <= found <= known, f"the export of {name} has {found}, and not {stored}")

    await world.run("erase", "--namespace", name, "--yes")
    for event in own:
        event.erased = True
        event.expired |= event.is_snapshot  # the store may have removed it first
    for stream in [stream for stream in {*model.timers, *model.ended} if stream.startswith(prefixes)]:
        timers.note_removed(world, stream)
