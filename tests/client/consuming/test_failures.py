"""What a group's state says about the errors that stopped its members."""

import pytest

from allsource.client import AccessDenied, Backoff, Client, HandlerFailed, NewEvent
from allsource.testing.node import MemoryNode
from tests.node.users import grant, listed, token_of, write_users


async def fail(event, context):
    raise ValueError("not today")


@pytest.mark.parametrize("change", ["reset", "delete"])
async def test_a_failure_is_shown_until_the_group_is_changed(change):
    with MemoryNode(partitions=2) as node:
        async with node.client(timeout_s=60) as client:
            await client.append("s", NewEvent.json("T"))
            with pytest.raises(HandlerFailed):
                await client.consumer("g", retry=Backoff(1))(fail).run()
            group = client.group("g")
            await group.pause()
            state = await group.state()
            assert (state.status, [one.stream for one in state.failures]) == ("paused", ["s"])
            await getattr(group, change)()
            assert (await group.state()).last_error == ""


async def test_a_missing_grant_is_shown(tmp_path):
    users = write_users(tmp_path / "users.yaml", listed("billing", [grant("consume", groups="g")]))
    with MemoryNode(users_file=users, partitions=2) as node:
        async with node.client() as operator:  # it creates the group
            await operator.append("order-1", NewEvent.json("T", 1))

            @operator.consumer("g")
            async def first(event, context):
                first.stop()

            await first.run()
        async with Client(node.address, secret=token_of("billing").text, timeout_s=60) as client:
            with pytest.raises(AccessDenied) as denied:
                await client.consumer("g")(fail).run()
            assert (await client.group("g").state()).last_error == denied.value.message
