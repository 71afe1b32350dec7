"""A secret as a file or a shell delivers it."""

import pytest

from allsource.client import Client, ConnectionRefused
from allsource.client.client import with_previous_secret
from allsource.testing.node import MemoryNode


@pytest.mark.parametrize(("form", "cause"), [('"{}"', "quotes"), ("${{KEY}}", "variable")])
async def test_the_likely_cause_is_named_without_the_secret(form, cause):
    with MemoryNode(partitions=1) as node, pytest.raises(ConnectionRefused, match=cause) as refused:
        await Client(node.address, secret=form.format(node.secret), timeout_s=60).open()
    assert refused.value.details == {"reason": "wrong_secret"}
    assert node.secret not in refused.value.message


@pytest.mark.parametrize("form", ["{}\n", "\ufeff{}\r\n"])
async def test_the_padding_of_a_file_is_not_part_of_the_secret(form):
    with MemoryNode(partitions=1) as node:
        async with Client(node.address, secret=form.format(node.secret), timeout_s=60) as client:
            assert await client.retention() == []


async def test_a_literal_secret_keeps_its_padding():
    node = MemoryNode(partitions=1)
    node.secret += " "
    with node:
        of_program, of_command = (Client(node.address, secret=node.secret, timeout_s=60) for _ in range(2))
        for client in (of_program, with_previous_secret(of_command, "an older one")):
            async with client:
                assert await client.retention() == []
