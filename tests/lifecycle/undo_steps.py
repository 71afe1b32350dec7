"""The step that follows the manual's recipe after a wrong `delete --prefix`."""

import shutil
from collections.abc import Awaitable, Callable

from allsource.storage.model.times import rfc3339
from tests.lifecycle import oracle, timers
from tests.lifecycle.model import Stored, Stream
from tests.lifecycle.steps import STREAMS, append, backup, needs_nodes, only_if, remove, step
from tests.lifecycle.world import World, require


@step(1, prefix=("log-", "order-eu-"), is_written_again=(False, True))
async def undo_prefix(world: World, prefix: str, is_written_again: bool) -> None:
    """Delete a prefix, erase a deleted event and a label, and bring the streams back with `extract`."""
    await delete_and_undo(world, prefix, is_written_again)


async def delete_and_undo(
    world: World,
    prefix: str,
    is_written_again: bool,
    team: str = "",
    meanwhile: Callable[[], Awaitable[None]] | None = None,
) -> None:
    """With a `team`, its user runs `undelete`, and the operator erases no label. `meanwhile` runs while
    the deletion waits for a backup."""
    needs_nodes(world)
    model, names = world.model, [name for name in STREAMS if name.startswith(prefix)]
    only_if(world.cluster.is_complete and not (world.wrong_clock or model.may_be_postdated))
    only_if(model.suspended or not any(map(model.policy_of, names)))
    only_if(all(model.streams.get(name, Stream()).state != "closed" for name in names))
    for name in names:
        await append(world, name, 2)
    await oracle.check(world)
    await backup(world, full=False)

    since, lost = rfc3339(world.now_us()), model.live(prefix)
    cancelled = {name: model.timers[name] for name in names if name in model.timers}
    await remove(world, lost, "delete", "--prefix", prefix)
    for event in lost:
        event.deleted = True
        model.streams[event.stream].delete()
        timers.note_removed(world, event.stream)
    if is_written_again:
        await append(world, names[0], 1)
    if meanwhile:
        await meanwhile()
    await oracle.check(world)
    await backup(world, full=False)
    await world.client.erase(lost[-1].stream, [lost[-1].version])
    lost[-1].erased = True
    of_timers = {label for each in cancelled.values() for label in each.labels}
    named = () if team else await _erase_a_label(world, lost, of_timers)

    undo = world.directory / "undo"
    extract = "extract", world.cluster.backups, "--out", undo, "--prefix", prefix, "--since", since, *named
    if "--undelete-unverified" in (text := (await world.run(*extract, may_fail=True)).text):
        require(not (team and "--erased-label" in text), f"another team's erasure stops `extract`: {text}")
        shutil.rmtree(undo, ignore_errors=True)
        await world.run(*extract, "--undelete-unverified")
    with (undo / "timers.jsonl").open("ab") as wanted:
        wanted.write((undo / "uncertain.jsonl").read_bytes())
    if (output := await world.run("undelete", undo, may_fail=True, user=team)).status:
        require("--handle-again" in output.text, f"`undelete` fails: {output.text}")
        world.seen["undelete refused for a group"] += 1
        await world.run("undelete", undo, "--handle-again", "*", user=team)
    shutil.rmtree(undo)

    await _note_copies(world, lost + model.live(prefix))
    for name, timer in cancelled.items():
        model.timers[name] = timer
        model.removed_timers.remove(timer.data)
        del model.ended[name]
    world.cluster.export.unlink(missing_ok=True)  # as after `import_undelete`


async def _erase_a_label(world: World, lost: list[Stored], of_timers: set[str]) -> tuple[str, ...]:
    """Erase a label that only these deleted events have. Returns the options that name it."""
    kept = of_timers | {
        label for each in (*world.model.live(), *world.model.timers.values()) for label in each.labels
    }
    own = [event.labels[0] for event in lost if event.visible_labels and event.labels[0] not in kept]
    if not own:
        return ()
    await world.client.erase_by_label([label := own[-1]])
    for event in lost:
        event.erased |= label in event.labels
    world.seen["erased label named"] += 1
    return "--erased-label", label


async def _note_copies(world: World, originals: list[Stored]) -> None:
    """Replace the events by their copies in the model. The oracle then compares their content."""
    model = world.model
    copies = {(event.stream, event.version): event async for event in world.client.scan()}
    for old in originals:
        version = model.streams[old.stream].version + 1
        require(copy := copies.get((old.stream, version)), f"{old} was not brought back")
        place = copy.partition, copy.position
        new = Stored(copy.id, old.stream, version, old.type, old.data, *place, world.now_us(), world.step)
        old.deleted, new.erased, new.labels = True, old.erased, old.labels
        model.events[new.key], model.streams[old.stream] = new, Stream(version)
