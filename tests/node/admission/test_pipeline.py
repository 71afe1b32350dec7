"""Requests queue for a slot before they reach the service, and release it afterwards. Deletions are
audited whatever their outcome."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from allsource.cluster.budgets.fair_share import FairShares
from allsource.cluster.protocol.requests import AppendRequest, Pong, ReadMark, ReadStream
from allsource.node.admission.accounts import Accounts
from allsource.node.admission.pipeline import Admission, UserAdmission
from allsource.node.admission.users import User, UserLimits
from allsource.node.http.callers import Unauthorized
from allsource.storage.model.appends.append import AppendPart, deletion_request
from allsource.storage.model.chunks import pack_events
from allsource.storage.model.deletion.deletions import truncation
from allsource.storage.model.errors import AccessDenied, AllsourceError, Overloaded
from allsource.storage.model.events import NewEvent
from tests.node.users import grant

ORDERS = User("orders", grants=(grant("read"),), limits=UserLimits(inflight=1))
LONG_MS = 60_000


class Asker(UserAdmission):
    """A caller that is also its own service."""

    def __init__(self, user: User, admission: Admission) -> None:
        self.submitted: list[Any] = []
        service: Any = SimpleNamespace(
            submit=lambda _, **how: self.submitted.append(SimpleNamespace(**how))
        )
        super().__init__(admission, service, user)

    async def enter(self, request, timeout_ms, reply):
        """The arguments with which the request reached the service. Raises the error if it did not."""
        errors = []
        await self.submit(
            request, timeout_ms, lambda one: (errors.append if isinstance(one, Exception) else reply)(one)
        )
        if errors:
            raise errors[0]
        return self.submitted.pop()


def user_admission(counted: list[AllsourceError] | None = None) -> Asker:
    """`counted` is called for each rejection."""
    shares = FairShares(lambda: 0, lambda: 0, lambda name: ORDERS.limits.inflight)
    accounts = Accounts(lambda name: ORDERS, lambda: 0, lambda limit: None)
    return Asker(
        ORDERS, Admission(shares, accounts, lambda: 0, ([] if counted is None else counted).append)
    )


async def test_a_request_that_times_out_in_the_queue_is_rejected_and_the_next_proceeds() -> None:
    counted, told = list[AllsourceError](), list[Any]()
    orders = user_admission(counted)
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


async def test_a_request_cancelled_as_it_gets_a_slot_lets_the_next_proceed() -> None:
    orders = user_admission()
    first = await orders.enter(ReadStream("s"), LONG_MS, lambda _: None)
    second, third = [
        asyncio.create_task(orders.enter(ReadStream("s"), LONG_MS, lambda _: None)) for _ in range(2)
    ]
    await asyncio.sleep(0)
    first.reply(Pong())
    second.cancel()
    async with asyncio.timeout(60):
        await third


async def test_requests_are_admitted_in_order_of_arrival() -> None:
    """A queued request also precedes one that arrives just as a slot becomes free."""
    orders, begun = user_admission(), list[int]()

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


async def test_a_rate_limited_request_releases_its_slot() -> None:
    limits = UserLimits(inflight=1, events_per_s=1)
    orders = User("orders", grants=(grant("read", "append"),), limits=limits)
    shares = FairShares(lambda: 0, lambda: 0, lambda name: 1)
    accounts = Accounts(lambda name: orders, lambda: 0, lambda limit: None)
    admission = Admission(shares, accounts, lambda: 0)
    append = AppendRequest((AppendPart("s", 0, pack_events([NewEvent.json("T", 1)] * 3)),))
    (await Asker(orders, admission).enter(append, LONG_MS, lambda _: None)).reply(Pong())
    for _ in range(2):
        with pytest.raises(Overloaded, match="events_per_s"):
            await Asker(orders, admission).enter(append, LONG_MS, lambda _: None)


@pytest.mark.parametrize("replies_later", [False, True])
async def test_a_request_that_the_service_fails_on_releases_its_slot_once(replies_later: bool) -> None:
    shares, replies = FairShares(int, int, lambda name: 1), list[Any]()
    window = shares.of(ORDERS.name)
    broken: Any = SimpleNamespace(submit=lambda _, reply, **__: replies.append(reply) or 1 / 0)
    with pytest.raises(ZeroDivisionError):
        await UserAdmission(Admission(shares), broken, ORDERS).submit(ReadStream("s"), LONG_MS, id)
    assert window.in_flight == 0
    if replies_later:
        replies[0](Pong())
        assert window.in_flight == 0


async def test_the_service_is_told_the_user() -> None:
    assert (await user_admission().enter(ReadStream("s"), LONG_MS, lambda _: None)).user == "orders"
    with_key = User("", is_superuser=True)
    assert (await Asker(with_key, Admission()).enter(ReadStream("s"), LONG_MS, lambda _: None)).user == ""


async def test_a_long_poll_uses_no_slot() -> None:
    orders = user_admission()
    follower = await orders.enter(ReadStream("s"), LONG_MS, lambda _: None)
    orders.release_slots(1)
    (await orders.enter(ReadStream("s"), LONG_MS, lambda _: None)).reply(Pong())
    orders.release_slots(-1)
    follower.reply(Pong())
    async with asyncio.timeout(60):
        await orders.enter(ReadStream("s"), LONG_MS, lambda _: None)


async def test_a_deletion_is_audited_once_at_whichever_step_it_ends() -> None:
    results: list[str] = []
    audit: Any = SimpleNamespace(acted=lambda who, address, what, result, **_: results.append(result))
    admission = Admission(FairShares(int, int, lambda name: 1), audit=audit)
    eraser = User("eraser", grants=(grant("delete"),))
    deletion = deletion_request(truncation("s", 2, "any"), bytes(16), 8)

    def revoked() -> None:
        raise Unauthorized("revoked")

    with pytest.raises(AccessDenied):
        await Asker(ORDERS, admission).enter(deletion, LONG_MS, id)
    await Asker(eraser, admission).submit(deletion, LONG_MS, lambda _: None, check_again=revoked)
    first = await Asker(eraser, admission).enter(deletion, LONG_MS, id)
    with pytest.raises(Overloaded):
        await Asker(eraser, admission).enter(deletion, 1, id)
    first.reply(Pong())
    broken: Any = SimpleNamespace(submit=lambda *_, **__: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        admission.submit(broken, eraser, "", deletion, LONG_MS, lambda _: None, None)
    assert results == ["access_denied", "unauthorized", "overloaded", "done", "outcome_unknown"]
