"""An aggregate with optimistic concurrency: a bank account that cannot be overdrawn.

The account's state is derived from its events. A command loads the account, makes a decision, and appends
the resulting event at the version that it read. If another writer appended first, the command starts again.
"""

import asyncio
import os
import sys
import uuid
from collections.abc import Callable

from allsource import Client, Event, NewEvent, NotFound, WrongExpectedVersion

ADDRESSES = sys.argv[1:] or ["memory://"]
SECRET = os.environ.get("ALLSOURCE_SECRET", "change-me-clients-of-three-nodes")


class Refused(Exception):
    """The command violates a rule of the account."""


class Account:
    """The state derived from the account's events."""

    def __init__(self) -> None:
        self.balance = 0
        self.version = 0

    def apply(self, event: Event) -> None:
        amount = event.json()["amount"]
        self.balance += amount if event.type == "Deposited" else -amount
        self.version = event.version

    # Commands: each takes the current state and returns the event to append.

    def deposit(self, amount: int) -> NewEvent:
        return NewEvent.json("Deposited", {"amount": amount})

    def withdraw(self, amount: int) -> NewEvent:
        if amount > self.balance:
            raise Refused(f"{amount} are more than the {self.balance} that are left")
        return NewEvent.json("Withdrawn", {"amount": amount})


async def load(client: Client, name: str) -> Account:
    account = Account()
    try:
        async for event in client.stream(name):
            if event.erased or event.version != account.version + 1:
                raise Refused(f"events of {name} were removed, so its balance is unknown")
            account.apply(event)
        if not account.version:
            raise Refused(f"all events of {name} were truncated, so its balance is unknown")
    except NotFound as missing:  # an account without events
        if "deleted_at" in missing.details:
            raise Refused(f"{name} was deleted") from None
    return account


async def change(client: Client, name: str, decide: Callable[[Account], NewEvent]) -> None:
    """Run a command. Raises `Refused`, or any other exception from `decide`.

    `OutcomeUnknown` is not caught: the event may be stored, so deciding again could apply it twice.
    """
    while True:
        account = await load(client, name)
        event = decide(account)
        try:
            await client.append(name, event, account.version)
            return
        except WrongExpectedVersion:
            continue


async def withdraw(client: Client, name: str, amount: int) -> str:
    try:
        await change(client, name, lambda account: account.withdraw(amount))
    except Refused as refusal:
        return f"refused: {refusal}"
    return f"{amount} withdrawn"


async def main() -> None:
    name = f"account-{uuid.uuid4()}"
    async with Client(ADDRESSES, secret=SECRET) as client:
        await change(client, name, lambda account: account.deposit(100))
        for outcome in sorted(await asyncio.gather(*[withdraw(client, name, 60) for _ in range(2)])):
            print(outcome)
        account = await load(client, name)
        print(f"balance {account.balance}, version {account.version}")


asyncio.run(main())
