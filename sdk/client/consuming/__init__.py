"""Consumer groups: workers that share the events among them, each event handled, each stream in order.

::

    @client.consumer("billing", prefix="order-", types=["OrderPaid"], concurrency=16)
    async def bill(event: Event, context: Context) -> None: ...

    await bill.run()

`consumer` keeps this process a member of the group and takes up and gives up partitions as the coordinator
says. `holding` is one partition from its claim to its release; `claim` takes it, `progress` knows up to
where everything is handled, `parking` sets aside what cannot be. `group` looks at a group and changes it
from outside. `tables` keep a group's marks in a database of the user, in the same transactions as its
effects.

What a group has handled is a mark in each partition (`storage.model.groups`). A mark takes word only from
the member that claimed the partition last, so two that believe to hold it cannot both move on.
"""
