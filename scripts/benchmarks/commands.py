"""Compares `Aggregate.update` with a command that is written by hand, on three nodes.

By hand, a command calls `read_stream`, folds the events' JSON, and appends a `NewEvent` with the expected
version. Each caller has streams of its own, so no command meets a conflict. A short stream is replaced at
20 events, so a command reads about ten. A long one begins with `--long` events and has a snapshot, and is
compared with the short ones by hand too. Each round runs all variants, and the table has the medians.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from statistics import median
from uuid import uuid4

from allsource.cli.bench.measure import closed_loop
from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.output import echo_table, note
from allsource.client import Client, NewEvent, NotFound
from allsource.typed import Aggregate, EventTypes, Typed
from scripts.benchmarks.conditions import WARM_UP_SHARE, Rate
from scripts.benchmarks.shared import THREE_NODES, temporary

BY_HAND, UPDATE, KEYED = "by hand", "update", "update with a key"
SHORT_EVENTS = 20

types: EventTypes[Booked] = EventTypes()


@types.register("Booked")
@dataclass(frozen=True)
class Booked:
    amount: int


@dataclass(frozen=True)
class Account:
    balance: int = 0

    def after(self, event: Booked) -> Account:
        return Account(self.balance + event.amount)

    def book(self) -> Booked:
        return Booked(-1 if self.balance else 1)


def command_of(client: Client, variant: str) -> Callable[[str], Awaitable[object]]:
    accounts = Aggregate(Typed(client, types), Account, Account.after, schema_version=1)
    keys = map(str, count())

    async def by_hand(stream: str) -> None:
        account, version = Account(), 0
        with suppress(NotFound):
            page = await client.read_stream(stream)
            version = page.current_version
            for event in page.events:
                account = account.after(Booked(**event.json()))
        await client.append(stream, NewEvent.json("Booked", vars(account.book())), version)

    if variant == BY_HAND:
        return by_hand
    return lambda stream: accounts.update(
        stream, Account.book, key=next(keys) if variant == KEYED else None
    )


async def measure(
    cluster: ClusterProcess, client: Client, variant: str, callers: int, length: int, seconds: float
) -> Rate:
    """One variant on new streams. A `length` of 0 means short ones."""
    command, run_id, done = command_of(client, variant), uuid4().hex[:8], [0] * callers

    async def begin(stream: str, events: int) -> None:
        await client.append(stream, [NewEvent.json("Booked", {"amount": 0}) for _ in range(events)])

    async def next_command(caller: int) -> int:
        await command(f"{run_id}-{caller}-{0 if length else done[caller] // SHORT_EVENTS}")
        done[caller] += 1
        return 1

    for caller in range(callers if length else 0):
        await begin(f"{run_id}-{caller}-0", length)
        await next_command(caller)
        await begin(
            f"{run_id}-{caller}-0", 1 + (50 + caller * 100 // callers) % 100
        )  # spreads the snapshots
    nodes, warm_up_s = list(cluster.nodes.values()), WARM_UP_SHARE * seconds
    result = await closed_loop(
        "", "", next_command, workers=callers, seconds=seconds, warm_up_s=warm_up_s, nodes=nodes
    )
    return Rate.of(result.units, result.seconds, result.server_cpu, result.client_cpu)


async def run(
    rounds: int = 7, seconds: float = 1.0, callers: int = 64, long: int = 500, config: Path = THREE_NODES
) -> None:
    variants = [(BY_HAND, 0), (UPDATE, 0), (KEYED, 0), (UPDATE, long), (KEYED, long)]
    rates: dict[tuple[int, str, int], list[Rate]] = {}
    async with temporary(config) as (cluster, client):
        await cluster.settled()
        for number in range(rounds):
            note(f"round {number + 1} of {rounds}")
            for at_once in dict.fromkeys((callers, 1)):
                for variant, length in variants[:: -1 if number % 2 else 1]:
                    rate = await measure(cluster, client, variant, at_once, length, seconds)
                    rates.setdefault((at_once, variant, length), []).append(rate)
    rows = []
    for (at_once, variant, length), measured in rates.items():
        pairs = zip(measured, rates[at_once, BY_HAND, 0], strict=True)
        ratio = median(rate.per_second / (plain.per_second or 1) for rate, plain in pairs)
        per_second, server_us, client_us = map(median, zip(*measured, strict=True))
        figures = f"{per_second:,.0f}", f"{ratio:.2f}", f"{server_us:.0f}", f"{client_us:.0f}"
        rows.append((str(at_once), "long" if length else "short", variant, *figures))
    headings = ("callers", "streams", "command", "per second", "of by hand", "us, servers", "us, client")
    echo_table("", headings, rows)
