"""The step that compares the namespaces' sizes with their events and timers. Sizes lag by about a second,
so the oracle does not wait for them after every step."""

from tests.lifecycle.cluster import NAMESPACES
from tests.lifecycle.steps import needs_nodes, step
from tests.lifecycle.world import World, expect
from tests.support.namespace_sizes import counted, is_within, reported


@step(4)
async def measure_namespaces(world: World) -> None:
    """Each size equals a count, whatever has happened to the cluster (rule 147)."""
    needs_nodes(world)

    async def sizes_are_right() -> None:
        status = await world.cluster.status()
        for namespace in NAMESPACES:
            bounds, found = (
                await counted(world.client, namespace, world.model.timers),
                reported(status, namespace.name),
            )
            expect(is_within(bounds, found), f"{namespace.name} should have {bounds} bytes, and is {found}")

    await world.eventually(sizes_are_right)
