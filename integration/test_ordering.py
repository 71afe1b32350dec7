"""Ordered readers deliver every event after its causes, on nodes whose clocks differ by up to 2 s."""

import asyncio
import json
import sys
from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count
from random import Random
from uuid import UUID

from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.control.processes import NodeProcess, until
from allsource.client import Client, Context, Event, NewEvent
from integration.harness import CLIENT_SECRET, DEADLINE_S, PATIENCE_S, Clusters, shell
from tests.lifecycle.machines import Clocks
from tests.releases.builds import ROOT
from tests.support.samples import amount

PARTITIONS, WRITERS, STREAMS = 6, 3, 24
ERRORS_S = {"n1": 1, "n2": -1, "n3": 0}
PROGRESS = amount(150, sampled=60)
"""How many appends are awaited between two faults."""


def client_of(cluster: ClusterProcess) -> Client:
    return Client(cluster.addresses, secret=CLIENT_SECRET, timeout_s=DEADLINE_S)


def on_own_clock(cluster: ClusterProcess, clocks: Clocks, node_id: str) -> None:
    """Make a stopped node run today's code on its clock of `clocks` from its next start."""
    program = ["env", f"PYTHONPATH={ROOT}", sys.executable, "-m", "tests.lifecycle.machines"]
    command = [*program, str(clocks.path), node_id, "node", str(cluster.config), "--id", node_id]
    cluster.nodes[node_id] = NodeProcess(
        node_id, command, output=cluster.config.with_name(f"{node_id}.log")
    )


def skew(clocks: Clocks) -> None:
    for node_id, error_s in ERRORS_S.items():
        clocks.set_error(node_id, error_s)


class Reactions:
    """Writers whose events are caused by their own previous event, and by one that they have just read."""

    def __init__(self, cluster: ClusterProcess) -> None:
        self.causes: dict[bytes, list[bytes]] = {}
        """By the id of each acknowledged event."""
        self._cluster = cluster
        self._writers: list[asyncio.Task[None]] = []
        self._is_over = False

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        self._writers = [asyncio.create_task(self._write(seed)) for seed in range(WRITERS)]
        try:
            await self.progress()
            yield
            self._is_over = True
            await asyncio.gather(*self._writers)
        finally:
            for writer in self._writers:
                writer.cancel()

    async def progress(self) -> None:
        goal = len(self.causes) + PROGRESS
        await wait(lambda: len(self.causes) >= goal, "further appends", self._writers)

    async def _write(self, seed: int) -> None:
        random, causes = Random(seed), []
        async with client_of(self._cluster) as client:
            for number in count():
                if self._is_over:
                    return
                if number % 2:
                    newest = await client.read_partition(
                        random.randrange(PARTITIONS), limit=1, backward=True, prefix="s-"
                    )
                    causes += [event.id for event in newest.events]
                event = NewEvent.json("Reacted", number)
                await client.append(f"s-{random.randrange(STREAMS)}", event)
                self.causes[event.id], causes = causes, [event.id]
                await asyncio.sleep(random.choice((0, 0, 0.1)))

    def early_in(self, ids: Iterable[bytes]) -> int:
        """How many effects precede a cause in this order, which must have every event once."""
        ids = list(ids)
        assert sorted(ids) == sorted(self.causes)
        place = {id_: number for number, id_ in enumerate(ids)}
        return sum(place[cause] > place[effect] for effect in ids for cause in self.causes[effect])


async def wait(condition, what: str, tasks: Iterable[asyncio.Task[None]]) -> None:
    """Wait for a condition, and raise the error of a task that ends meanwhile."""
    await until(lambda: condition() or any(task.done() for task in tasks), PATIENCE_S, what)
    for task in tasks:
        assert not task.done(), task.result()


@asynccontextmanager
async def following(cluster: ClusterProcess, reactions: Reactions) -> AsyncIterator[None]:
    """Follow with an ordered subscription and an ordered group, and check at the end what they got."""
    subscribed: list[bytes] = []
    handled: dict[bytes, None] = {}  # a group without a table may repeat events

    async def subscribe(client: Client) -> None:
        async with client.subscribe(prefix="s-", ordered=True) as events:
            async for event in events:
                subscribed.append(event.id)

    async def handle(event: Event, context: Context) -> None:
        handled.setdefault(event.id)

    async with AsyncExitStack() as stack:
        client = await stack.enter_async_context(client_of(cluster))
        group = client.consumer("ordered", prefix="s-", ordered=True)(handle)
        tasks = [asyncio.create_task(subscribe(client)), asyncio.create_task(group.run())]
        stack.push_async_callback(asyncio.wait, tasks)
        for task in tasks:
            stack.callback(task.cancel)
        yield
        await wait(lambda: min(len(subscribed), len(handled)) >= len(reactions.causes), "all events", tasks)
    assert (reactions.early_in(subscribed), reactions.early_in(handled)) == (0, 0)


async def test_no_effect_precedes_its_cause_while_each_node_is_killed(clusters: Clusters, tmp_path) -> None:
    cluster = await clusters.adopt(clusters.config(3, partitions=PARTITIONS))
    skew(clocks := Clocks(tmp_path / "clocks"))
    for node_id in cluster.ids:
        on_own_clock(cluster, clocks, node_id)
    await cluster.start_all()
    reactions = Reactions(cluster)
    async with following(cluster, reactions), reactions.running():
        for node_id in cluster.ids:
            cluster.kill(node_id)
            await reactions.progress()
            cluster.start(node_id)
            await cluster.settled()
            await reactions.progress()

    async with client_of(cluster) as client:
        for page in (7, 1000):
            scan = client.scan(prefix="s-", ordered=True, page=page)
            assert reactions.early_in([event.id async for event in scan]) == 0
        assert reactions.early_in([event.id async for event in client.scan(prefix="s-")]) > 0
    lines = await shell(f"allsource read --prefix s- --json --config {cluster.config}", tmp_path)
    assert reactions.early_in(UUID(json.loads(line)["id"]).bytes for line in lines.splitlines()) == 0
