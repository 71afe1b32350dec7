"""The gate before the service: requests over HTTP wait for their turn, and give their place back."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from allsource.cluster.budgets.fair_share import FairShares
from allsource.cluster.protocol.requests import AppendRequest, Pong, ReadMark, ReadStream
from allsource.node.admission.accounts import Accounts
from allsource.node.admission.limits import Limits
from allsource.node.admission.users import User
from allsource.node.http.admission import Admission, UserAdmission
from allsource.storage.model.append import AppendPart
from allsource.storage.model.chunks import pack_events
from allsource.storage.model.errors import AccessDenied, AllsourceError, Overloaded
from allsource.storage.model.events import NewEvent
from tests.node.users import grant

ORDERS = User("orders", grants=(grant("read"),), limits=Limits(inflight=1))
LONG_MS = 60_000


def gate(counted: list[AllsourceError] | None = None) -> UserAdmission:
    """`counted`: takes what is refused."""
    shares = FairShares(lambda: 0, lambda: 0, lambda name: ORDERS.limits.inflight)
    accounts = Accounts(lambda name: ORDERS, lambda: 0, lambda limit: None)
    return UserAdmission(
        ORDERS, Admission(shares, accounts, lambda: 0, ([] if counted is None else counted).append)
    )


async def test_whose_turn_does_not_come_in_time_is_refused_and_the_next_one_goes_on() -> None:
    counted, told = list[AllsourceError](), list[Any]()
    orders = gate(counted)
    first = await orders.enter(ReadStream("s"), LONG_MS, told.append)
    with pytest.raises(Overloaded, match="in-flight slot"):
        await orders.enter(ReadStream("s"), 10, told.append)
    with pytest.raises(AccessDenied):
        await orders.enter(ReadMark(0, "m"), LONG_MS, told.append)
    assert [type(error) for error in counted] == [Overloaded, AccessDenied]
    second, third = [
        asyncio.create_task(orders.enter(ReadStream("s"), LONG_MS, told.append)) for _ in range(2)
    ]
    await asyncio.sleep(0)
    first.reply(Pong())
    (await second).reply(Pong())
    (await third).reply(Pong())
    assert told == [Pong()] * 3


async def test_who_gives_up_in_the_moment_of_its_turn_lets_the_next_one_go_on() -> None:
    orders = gate()
    first = await orders.enter(ReadStream("s"), LONG_MS, lambda _: None)
    second, third = [
        asyncio.create_task(orders.enter(ReadStream("s"), LONG_MS, lambda _: None)) for _ in range(2)
    ]
    await asyncio.sleep(0)
    first.reply(Pong())
    second.cancel()
    async with asyncio.timeout(60):
        await third


async def test_who_came_first_goes_first() -> None:
    """Also before whoever asks in the moment in which a place is free."""
    orders, begun = gate(), list[int]()

    async def ask(number: int) -> None:
        entry = await orders.enter(ReadStream("s"), LONG_MS, lambda _: None)
        begun.append(number)
        await asyncio.sleep(0)
        entry.reply(Pong())
        if number < 6:
            await ask(number + 6)

    async with asyncio.timeout(60):
        await asyncio.gather(*map(ask, range(6)))
    assert begun == list(range(12))


async def test_who_is_refused_for_what_was_used_gives_its_place_back() -> None:
    limits = Limits(inflight=1, events_per_s=1)
    orders = User("orders", grants=(grant("read", "append"),), limits=limits)
    shares = FairShares(lambda: 0, lambda: 0, lambda name: 1)
    accounts = Accounts(lambda name: orders, lambda: 0, lambda limit: None)
    admission = Admission(shares, accounts, lambda: 0)
    append = AppendRequest((AppendPart("s", 0, pack_events([NewEvent.json("T", 1)] * 3)),))
    (await UserAdmission(orders, admission).enter(append, LONG_MS, lambda _: None)).reply(Pong())
    for _ in range(2):
        with pytest.raises(Overloaded, match="events_per_s"):
            await UserAdmission(orders, admission).enter(append, LONG_MS, lambda _: None)


async def test_the_service_is_told_for_whom_it_works() -> None:
    assert (await gate().enter(ReadStream("s"), LONG_MS, lambda _: None)).user == "orders"
    with_key = User("", has_key=True)
    assert (await UserAdmission(with_key, None).enter(ReadStream("s"), LONG_MS, lambda _: None)).user == ""


async def test_a_read_that_waits_for_news_takes_no_place() -> None:
    orders = gate()
    follower = await orders.enter(ReadStream("s"), LONG_MS, lambda _: None)
    orders.rests(1)
    (await orders.enter(ReadStream("s"), LONG_MS, lambda _: None)).reply(Pong())
    orders.rests(-1)
    follower.reply(Pong())
    async with asyncio.timeout(60):
        await orders.enter(ReadStream("s"), LONG_MS, lambda _: None)
