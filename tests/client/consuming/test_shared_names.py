"""Different handlers under one group name are refused, and several members of one handler are not."""

import asyncio
from contextlib import nullcontext
from functools import partial

import pytest

from allsource.client import InvalidRequest
from allsource.client.consuming.shared_names import checking_group_name
from allsource.testing.node import MemoryNode
from tests.typed.orders import order_types
from tests.waiting import until


def invoices(event, context): ...


def revenue(event, context): ...


def decorated(handler):
    return lambda *arguments: handler(*arguments)


def from_a_factory(table):
    return lambda event, context: table.append(event)


class Projection:
    def handle(self, event, context): ...


class Totals(Projection):
    pass


@pytest.mark.parametrize(
    ("one", "other", "differ"),
    [
        (invoices, revenue, True),
        (order_types().handler(invoices), order_types().handler(revenue), True),
        (decorated(invoices), decorated(revenue), True),
        (partial(invoices), partial(revenue), True),
        (Projection().handle, Totals().handle, True),
        (lambda *given: invoices(*given), lambda *given: revenue(*given), True),
        (lambda *given: invoices(*given), lambda *given: invoices(*given), False),
        (invoices, invoices, False),
        (order_types().handler(invoices), order_types().handler(invoices), False),
        (from_a_factory([]), from_a_factory([]), False),
        (Totals().handle, Totals().handle, False),
    ],
)
def test_handlers_are_compared_by_their_code(one, other, differ):
    outcome = pytest.raises(InvalidRequest) if differ else nullcontext()
    with checking_group_name("store", "g", one), outcome, checking_group_name("store", "g", other):
        pass


def test_another_group_another_store_and_a_successor_are_no_conflict():
    with checking_group_name("store", "g", invoices):
        for store, group in (("store", "h"), ("other", "g")):
            with checking_group_name(store, group, revenue):
                pass
    with checking_group_name("store", "g", revenue):
        pass


async def test_the_second_handler_is_refused_and_a_second_member_runs(one_program):
    with MemoryNode(partitions=2) as node, node.blocking_client() as one, node.blocking_client() as other:
        members = one.consumer("g")(invoices), other.consumer("g")(invoices)
        runs = asyncio.gather(*[asyncio.to_thread(member.run) for member in members])
        try:
            await until(lambda: all(member.partitions for member in members))
            with pytest.raises(InvalidRequest, match=r"\.invoices and .*\.revenue") as refused:
                await asyncio.to_thread(other.consumer("g")(revenue).run)
        finally:
            for member in members:
                member.stop()
            await runs
    assert refused.value.details == {"reason": "handler_conflict"}
