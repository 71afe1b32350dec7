"""Timers on real nodes, while their leaders are killed."""

import asyncio
import time
from collections import Counter
from datetime import timedelta
from random import Random

from allsource.client import Client, NewEvent, OutcomeUnknown, Timer, TimerFired, Unavailable
from allsource.storage.concurrency.tasks import for_each
from allsource.storage.model.times import as_datetime
from integration.harness import CLIENT_SECRET, DEADLINE_S, PATIENCE_S, Clusters, wait_for
from tests.support.samples import amount

SEED = 20261227
STREAMS, TIMERS_EACH, ORDERS = amount(1000, sampled=300), 10, 300
WAVES = 3
WAVE_US = 2_000_000


def now_us() -> int:
    return time.time_ns() // 1000


async def test_timers_fire_once_and_never_early_while_leaders_are_killed(  # noqa: C901
    clusters: Clusters,
) -> None:
    """Each wave of timers is due within two seconds, in the middle of which another node is killed. Orders
    are paid at about the time at which their timeouts fire."""
    print(f"seed {SEED}")
    random, cluster = Random(SEED), await clusters.start(3, partitions=6)
    fired: Counter[tuple[str, str]] = Counter()
    early: list[tuple[str, str]] = []
    outcomes: dict[str, str] = {}
    async with Client(cluster.addresses, secret=CLIENT_SECRET, timeout_s=DEADLINE_S) as client:

        async def watch() -> None:
            async with client.subscribe(prefix="s-") as events:
                async for event in events:
                    name, due_us = event.json()
                    fired[event.stream, name] += 1
                    if min(now_us(), event.timestamp_us) < due_us:
                        early.append((event.stream, name))

        async def set_timers(stream: str, begin_us: int) -> None:
            dues = {f"t{n}": begin_us + random.randrange(WAVE_US) for n in range(TIMERS_EACH)}
            timers = [Timer(n, as_datetime(at), NewEvent.json("Due", [n, at])) for n, at in dues.items()]
            await client.append(stream, [], timers=timers)

        async def order(stream: str, delay_s: float) -> None:
            timeout = Timer("payment", timedelta(seconds=delay_s), NewEvent.json("TimedOut"))
            await client.append(stream, NewEvent.json("Placed"), timers=[timeout])
            await asyncio.sleep(delay_s + random.uniform(-0.1, 0.2))
            paid = NewEvent.json("Paid")
            while stream not in outcomes:
                try:
                    await client.append(stream, paid, cancel_timers=["payment"], timeout_s=5)
                    outcomes[stream] = "Paid"
                except TimerFired:
                    outcomes[stream] = "TimedOut"
                except OutcomeUnknown, Unavailable:
                    continue

        async def has_fired(count: int) -> None:
            async def condition() -> bool:
                return len(fired) >= count

            await wait_for(cluster, condition, f"{count} timers to fire")

        watching = asyncio.create_task(watch())
        for wave, victim in zip(range(WAVES), cluster.ids, strict=True):
            streams, begin_us = [f"s-{n}" for n in range(wave, STREAMS, WAVES)], now_us() + 1_000_000
            before, count = len(fired), len(streams) * TIMERS_EACH
            orders = [order(f"order-{n}", random.uniform(1, 3)) for n in range(wave, ORDERS, WAVES)]
            paying = asyncio.gather(*orders)
            await for_each(streams, lambda stream, at=begin_us: set_timers(stream, at))
            await has_fired(before + count // 4)
            cluster.kill(victim)
            await has_fired(before + count)
            await paying
            cluster.start(victim)
            await cluster.settled(PATIENCE_S)
        watching.cancel()

        assert [timer async for timer in client.scan_timers()] == []
        stored = Counter([(event.stream, event.json()[0]) async for event in client.scan(prefix="s-")])
        assert (len(stored), set(stored.values()), early) == (STREAMS * TIMERS_EACH, {1}, [])
        assert stored == fired
        for stream, outcome in outcomes.items():
            assert [event.type async for event in client.stream(stream)] == ["Placed", outcome]
        print(Counter(outcomes.values()))
