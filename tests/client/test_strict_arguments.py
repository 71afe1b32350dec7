"""Values that could be mistaken for "no limit" or "no check" are rejected, by every kind of store."""

from functools import partial

import pytest

from allsource import InvalidRequest, NewEvent, open_repository
from allsource.testing.node import MemoryNode


@pytest.fixture(params=["client", "repository"])
async def store(request):
    if request.param == "repository":
        async with open_repository("memory://") as repository:
            yield repository
    else:
        with MemoryNode(partitions=1) as node:
            async with node.client(timeout_s=60) as client:
                yield client


async def test_a_zero_is_neither_a_limit_nor_a_backward_start(store):
    await store.append("s{t}", NewEvent.json("T"))
    for read, arguments, name in (
        (store.read_stream, ["s{t}"], "limit"),
        (store.read_partition, [0], "limit"),
        (store.read_tag, ["t"], "limit"),
        (store.list_streams, [], "limit"),
        (partial(store.read_stream, backward=True), ["s{t}"], "from_version"),
        (partial(store.read_partition, backward=True), [0], "from_position"),
    ):
        with pytest.raises(InvalidRequest, match=f"^{name} must be"):
            await read(*arguments, **{name: 0})


async def test_an_append_with_an_invalid_expectation_stores_nothing(store):
    with pytest.raises(InvalidRequest, match=r"^expected_tag must be"):
        await store.append("s{t}", NewEvent.json("T"), expected_tag=-1)
    with pytest.raises(TypeError, match="'expected'"):
        await store.append("s{t}", NewEvent.json("T"), expected=0)
    assert await store.list_streams() == []


@pytest.mark.parametrize("value", [{1: "a"}, {"a": {None: 1}}, {"a": "\ud800"}], ids=ascii)
def test_json_needs_string_keys_and_valid_text(value):
    with pytest.raises(InvalidRequest, match="data"):
        NewEvent.json("T", value)
    with pytest.raises(InvalidRequest, match="metadata"):
        NewEvent.json("T", None, value)
