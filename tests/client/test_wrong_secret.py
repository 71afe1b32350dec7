"""The error for a wrong secret names what a file or a shell has probably added to it."""

import pytest

from allsource.client import Client, ConnectionRefused
from allsource.testing.node import MemoryNode


@pytest.mark.parametrize(
    ("form", "cause"),
    [("{}\n", "line break"), ("\ufeff{}", "byte order mark"), ('"{}"', "quotes"), ("${{KEY}}", "variable")],
)
async def test_the_likely_cause_is_named_without_the_secret(form, cause):
    with MemoryNode(partitions=1) as node, pytest.raises(ConnectionRefused, match=cause) as refused:
        await Client(node.address, secret=form.format(node.secret), timeout_s=60).open()
    assert refused.value.details == {"reason": "wrong_secret"}
    assert node.secret not in refused.value.message
