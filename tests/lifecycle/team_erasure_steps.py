"""The step in which one team erases while another undoes a deletion."""

from tests.lifecycle import timers
from tests.lifecycle.steps import step
from tests.lifecycle.undo_steps import delete_and_undo
from tests.lifecycle.world import World, expect, require


@step(1)
async def erase_beside_an_undo(world: World) -> None:
    """The team `logs` erases a label, and an operator checks its receipt. The team `orders` then brings
    back what it had deleted before, although its events can have that label (rules 158, 162)."""
    model = world.model

    async def erase_and_check() -> None:
        label = min((event.labels[-1] for event in model.live() if event.visible_labels), default="unused")
        async with world.cluster.client("logs") as logs:
            await logs.erase_by_label([label])
            receipt_id = (await logs.erasure_receipt()).receipt_id
        for event in model.live("log-"):
            event.erased |= label in event.labels
        for stream, timer in list(model.timers.items()):
            if stream.startswith("log-") and label in timer.labels:
                timers.note_removed(world, stream)

        async def has_scavenged() -> None:
            receipt = await world.client.erasure_receipt(receipt_id)
            is_running = any(copy.is_in_progress for copy in receipt.copies if copy.kind == "replicas")
            expect(not is_running, f"the scavenge does not end: {receipt}")

        checked = await world.client.erasure_receipt(receipt_id, scavenge=True)
        require(checked.namespaces == ("logs",), f"the operator's check covers more: {checked}")
        await world.eventually(has_scavenged)

    await delete_and_undo(world, "order-eu-", False, "orders", erase_and_check)
