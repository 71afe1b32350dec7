"""The steps that check what a team keeps on disk beside its live events."""

from tests.lifecycle import oracle
from tests.lifecycle.cluster import NAMESPACES
from tests.lifecycle.model import Stream
from tests.lifecycle.snapshot_steps import EVERY, LOADED_STREAMS, load_states
from tests.lifecycle.snapshots import prefix_of
from tests.lifecycle.steps import append, backup, needs_nodes, only_if, scavenge, step
from tests.lifecycle.world import World, expect
from tests.support.namespace_sizes import reported


@step(2, stream=LOADED_STREAMS)
async def supersede_snapshots(world: World, stream: str) -> None:
    """A new snapshot removes the earlier ones (rule 161)."""
    only_if(world.model.live(prefix_of(stream)) and not world.model.policy_of(stream))
    await load_states(world, stream, EVERY)

    async def only_the_newest_stay() -> None:
        await oracle.events_are_readable(world)
        left = [
            one for one in world.model.superseded_snapshots() if one.stream.startswith(prefix_of(stream))
        ]
        expect(not left, f"{len(left)} superseded snapshots of {stream} are still stored")

    await world.eventually(only_the_newest_stay)


@step(2, stream=("order-4", "log-1"))
async def measure_waiting_bytes(world: World, stream: str) -> None:
    """What a user truncates after a backup is shown as waiting, until a scavenge (rule 160)."""
    needs_nodes(world)
    model = world.model
    only_if(world.cluster.is_complete and not (world.wrong_clock or model.may_be_postdated))
    only_if(not model.policy_of(stream) and model.streams.get(stream, Stream()).state != "closed")
    (name,) = [each.name for each in NAMESPACES if stream.startswith(each.prefixes)]
    await append(world, stream, 2)
    await backup(world, full=False)
    *removed, kept = [event for event in model.live(stream) if event.stream == stream]
    await world.client.truncate(stream, kept.version)
    for event in removed:
        event.deleted = True

    async def waiting_bytes() -> int:
        found = reported(await world.cluster.status(), name)
        expect(found is not None, f"{name} is still being counted")
        return found["waiting_bytes"]

    async def they_wait() -> None:
        least, found = sum(len(event.data) for event in removed if not event.erased), await waiting_bytes()
        expect(found >= least, f"{name} has {found} waiting bytes, and should have {least}")

    async def none_waits() -> None:
        expect(not (found := await waiting_bytes()), f"{name} has {found} waiting bytes after a scavenge")

    await world.eventually(they_wait)
    await oracle.check(world)
    await scavenge(world)
    if not model.timers:  # one that fires supersedes its record
        await world.eventually(none_waits)
