"""Whatever the library changes in a typed event, its retry stays a retry."""

import json
from collections import OrderedDict
from dataclasses import dataclass, make_dataclass
from datetime import UTC, time
from enum import IntEnum
from typing import Any
from uuid import uuid4

import msgspec
import pydantic
import pytest

from allsource import Client, EventIdConflict, NewEvent
from allsource.common.appending.outputs import batch_handler
from allsource.testing.node import MemoryNode
from allsource.typed import EventTypes, Typed
from tests.node.users import grant, listed, token_of, write_users
from tests.typed.orders import OrderPaid, OrderPlaced, order_types

PLACED = OrderPlaced(5, "EUR")
FORMS = {
    "order of keys": ("OrderPlaced", {"currency": "EUR", "total": 5}, {"user": "ada", "schema_version": 2}),
    "schema version": ("OrderPlaced", {"total": 5}, {"user": "ada"}),
    "former name": ("OrderCreated", {"sum": 5}, {"user": "ada"}),
}


@pytest.fixture
def orders(base):
    return Typed(base, order_types())


@pytest.mark.parametrize("form", FORMS)
async def test_an_append_is_a_retry_if_the_stored_values_are_equal(orders, form):
    old, paid = NewEvent.json(*FORMS[form]), orders.types.to_event(OrderPaid(1))
    first = await orders.append("s", [old, paid], "no_stream", labels=["a"])

    def repeat(value, metadata):
        return orders.append(
            "s", [orders.types.to_event(value, metadata, id=old.id), paid], 0, labels=["a"]
        )

    assert await repeat(PLACED, {"user": "ada"}) == first._replace(duplicate=True)
    for value, metadata in [(OrderPlaced(6, "EUR"), {"user": "ada"}), (PLACED, {"user": "bob"})]:
        with pytest.raises(EventIdConflict):
            await repeat(value, metadata)
    assert [each.event.data for each in await orders.read_stream("s")] == [old.data, paid.data]


async def test_a_batch_handler_stores_only_the_values_that_are_missing(orders):
    old = [NewEvent.json("OrderPlaced", {"total": total}) for total in (1, 2)]
    ids = [*(event.id for event in old), uuid4()]
    new = [orders.types.to_event(OrderPlaced(at + 1, "EUR"), id=each) for at, each in enumerate(ids)]
    with batch_handler():
        for event in old:
            await orders.append("s", event)
        await orders.append("s", new)
    assert [each.value.total for each in await orders.read_stream("s")] == [1, 2, 3]


async def test_other_bytes_stay_a_conflict_for_a_user_who_may_not_read(tmp_path):
    users = write_users(tmp_path / "users.yaml", listed("writer", [grant("append")]))
    with MemoryNode(users_file=users, partitions=1) as node:
        async with Client(node.address, secret=token_of("writer").text, timeout_s=60) as client:
            orders, old = Typed(client, order_types()), NewEvent.json("OrderPlaced", {"total": 5})
            await orders.append("s", old)
            with pytest.raises(EventIdConflict):
                await orders.append("s", orders.types.to_event(PLACED, id=old.id))


@dataclass(frozen=True)
class Tags:
    names: frozenset[str]


@dataclass
class Tagged:
    by_shop: dict[str, list[Tags]]
    nested: set[frozenset[str]]
    anything: Any
    sizes: set[int]


class TaggedModel(pydantic.BaseModel):
    names: set[str] = pydantic.Field(alias="tags")
    own: set[str]

    @pydantic.field_serializer("own")
    def _backward(self, own):
        return sorted(own, reverse=True)


def data_of(value):
    types = EventTypes()
    types.register("Tagged")(type(value))
    return types.to_event(value).data


@dataclass(frozen=True)
class Seat:
    row: int


class Level(IntEnum):
    LOW, HIGH = 1, 8


@pytest.mark.parametrize(
    "members",
    [
        {(n, 1) for n in range(12)},
        set(map(Seat, range(12))),
        set(Level),
        {time(n, tzinfo=UTC) for n in range(12)},
    ],
    ids=["tuple", "class", "enum", "time"],
)
def test_a_set_that_has_one_order_in_every_process_keeps_the_bytes_of_earlier_releases(members):
    value = make_dataclass("Held", [("members", Any)])(members)
    assert data_of(value) == msgspec.json.encode(value)


def test_a_list_beside_a_set_is_not_sorted():
    held = OrderedDict(route=["z", "a"], tags={"x", "y"})
    held.move_to_end("route")
    value = make_dataclass("Held", [("held", Any)])(held)
    assert json.loads(data_of(value)) == {"held": {"route": ["z", "a"], "tags": ["x", "y"]}}


def test_the_members_of_sets_have_a_fixed_order_and_all_else_keeps_its_own():
    letters, written = set("hgfedcba"), b'["a","b","c","d","e","f","g","h"]'
    value = Tagged({"z": [Tags(frozenset(letters))], "a": []}, {frozenset(letters)}, [letters], {8, 1})
    expected = b'{"by_shop":{"z":[{"names":%b}],"a":[]},"nested":[%b],"anything":[%b],"sizes":[8,1]}'
    assert data_of(value) == expected % (written, written, written)
    assert data_of(TaggedModel(tags=letters, own={"a", "b"})) == b'{"tags":%b,"own":["b","a"]}' % written
