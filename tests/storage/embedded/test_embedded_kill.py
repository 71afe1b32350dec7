"""Repeatedly sends SIGKILL to a program that uses a repository or a PostgreSQL storage.

Every acknowledged write must be present afterwards, exactly once and without gaps. An unacknowledged write
may be present, but only in full. The program reports each write that it starts (`>`) and each
acknowledgement (`<`), so the test knows what a kill interrupted. Kills that interrupt nothing prove
nothing, so a test continues until it has enough others. The kills come at random times, the seed and the
tally are printed, and each round continues with the data of the previous one.

A kill loses nothing that the operating system has buffered, so these tests cannot detect a missing sync.
`contract` and `test_repository` cover that by simulating power loss.

To run a hundred rounds of each: `scripts/test --all tests/storage/embedded/test_embedded_kill.py -rP`
"""

import asyncio
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from allsource import open_repository
from allsource.storage.model.partition import PARTITION_COUNT, partition_of
from allsource.storage.open import open_storage
from tests.seeds import draw_seed
from tests.support.postgres import open_postgres

pytestmark = pytest.mark.process

STREAMS = ("a{kill}", "b{kill}", "c")

APPENDER = """
import asyncio, sys
from allsource.storage.model.answers import StreamAppend
from allsource.storage.model.events import NewEvent
from allsource import open_repository

async def main():
    async with open_repository(sys.argv[1]) as events:
        async def append(number, *streams):
            parts = [StreamAppend(s, [NewEvent.json("Kept", number) for _ in range(2)]) for s in streams]
            ids = [event.id.hex() for part in parts for event in part.events]
            print(">", *ids, flush=True)
            await events.append(*parts)
            print("<", *ids, flush=True)

        async def writer(number):
            while True:
                await append(number, "a{kill}", "b{kill}")
                await append(number, "c")

        await asyncio.gather(*(writer(number) for number in range(4)))

asyncio.run(main())
"""

WRITER = """
import sys
from collections import Counter
from tests.storage.logs import LogModel, part
from tests.support.postgres import open_postgres
from allsource.storage.model.entry import EVENTS
from allsource.storage.model.log import HardState, PartitionWrite

storage = open_postgres(sys.argv[1])
log = LogModel(0, storage.entries(0, 1, 1 << 30, 1 << 30), storage.load(0).hard)
other = LogModel(1, storage.entries(1, 1, 1 << 30, 1 << 30), storage.load(1).hard)
versions = Counter(p.stream for entry in log.entries for p in entry.parts)

def next_write():
    made = []
    for _ in range(3):
        stream = f"s{len(log.entries) % 5}"
        versions[stream] += 1
        made.append(log._add(EVENTS, 1, appends=[part(stream, versions[stream], data=b"x" * 200)]))
    hard = HardState(1, "n1", len(log.entries) - 3)
    return len(log.entries), [PartitionWrite(0, hard, None, made), other.write(other.noop(1))]

while True:
    for last, write in [next_write() for _ in range(300)]:  # ahead, so that most kills find one under way
        print(">", last, flush=True)
        storage.write(write)
        storage.sync()
        print("<", last, flush=True)
"""

ROUNDS = [4, pytest.param(100, marks=[pytest.mark.slow, pytest.mark.timeout(1200)])]
EXTRA_ROUNDS_MAX = 40

LATER_S = 0.01
"""The longest delay from a report to the kill. It spans several appends, so any phase of one can be hit."""

Append = tuple[str, ...]
"""The content of one report line: the event ids of an append, or the last index of a write."""


def run_and_kill(program: str, address: str, random: Random) -> tuple[set[Append], set[Append]]:
    """Kill the program after a few reports. Returns the acknowledged writes and those only started."""
    writer = subprocess.Popen(
        [sys.executable, "-c", program, address], stdout=subprocess.PIPE, text=True, cwd=Path.cwd()
    )
    assert writer.stdout is not None
    with writer:
        lines: list[str] = []
        reports = random.randint(1, 60)
        while reports:
            lines.append(writer.stdout.readline())
            assert lines[-1], "the writer ended by itself"
            reports -= lines[-1].startswith("<")
        time.sleep(random.uniform(0, LATER_S))
        writer.send_signal(signal.SIGKILL)
        lines += writer.stdout.read().splitlines(keepends=True)
    whole = [line.split() for line in lines if line.endswith("\n")]
    begun, done = ({tuple(rest) for kind, *rest in whole if kind == sign} for sign in "><")
    assert done <= begun
    return done, begun - done


class Tally(Counter[str]):
    """Counts the writes that the kills interrupted, and their outcomes."""

    def kill(self, interrupted: set[Append], stored: int) -> None:
        self.update(
            kills=1,
            kills_within_an_append=bool(interrupted),
            interrupted=len(interrupted),
            interrupted_and_stored=stored,
        )

    def rounds(self, count: int) -> Iterator[int]:
        """Number the rounds: `count` of them, and more until enough kills have interrupted an append. On a
        busy machine, a program often waits for the CPU between two appends."""
        while self["kills"] < count or self["kills_within_an_append"] < max(1, 0.8 * count - 3):
            assert self["kills"] < count + EXTRA_ROUNDS_MAX, f"too few kills interrupt an append: {self}"
            yield self["kills"] + 1
        print(dict(self))


@pytest.fixture
def random() -> Random:
    return Random(draw_seed())


async def check_repository(address: str, done: set[Append], interrupted: set[Append]) -> int:
    """Returns how many of the interrupted appends are stored."""
    async with open_repository(address) as events:
        streams = [
            info.stream for info in await events.list_streams()
        ]  # the kill may precede a first append
        found = [event for stream in streams for event in await events.read_stream(stream, limit=None)]
        ids = {event.id.hex() for event in found}
        assert len(ids) == len(found)
        assert all(ids.issuperset(append) for append in done)
        halves = [
            append for append in interrupted if not (ids.issuperset(append) or ids.isdisjoint(append))
        ]
        assert halves == []
        assert set(streams) <= set(STREAMS)
        for stream in streams:
            assert await events.verify_gapless(stream)
        both = await events.read_partition(partition_of("a{kill}"), limit=None)
        assert [event.position for event in both] == list(range(1, len(both) + 1))
        pairs = [event.stream for event in both if event.stream != "c"]
        assert pairs == ["a{kill}", "a{kill}", "b{kill}", "b{kill}"] * (len(pairs) // 4), "half an append"
    return sum(ids.issuperset(append) for append in interrupted)


@pytest.mark.parametrize("rounds", ROUNDS)
@pytest.mark.parametrize("backend", ["rocksdb", "postgres"])
def test_a_repository_keeps_what_it_acknowledged(
    backend: str, rounds: int, random: Random, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    path = tmp_path / "data"
    address = f"rocksdb://{path}" if backend == "rocksdb" else request.getfixturevalue("postgres_url")
    acknowledged: set[Append] = set()
    tally = Tally()
    for _ in tally.rounds(rounds):
        done, interrupted = run_and_kill(APPENDER, address, random)
        acknowledged |= done
        tally.kill(interrupted, asyncio.run(check_repository(address, acknowledged, interrupted)))
        if backend == "rocksdb":
            verify_rocksdb(path)


def verify_rocksdb(path: Path) -> None:
    storage = open_storage(backend="rocksdb", data_dir=path, cluster_id="standalone", node_id="standalone")
    with closing(storage):
        assert [fault for p in range(PARTITION_COUNT) for fault in storage.verify(p)] == []


@pytest.mark.parametrize("rounds", ROUNDS)
def test_a_postgres_storage_keeps_what_it_synced(postgres_url: str, rounds: int, random: Random) -> None:
    acknowledged = 0
    tally = Tally()
    for round_ in tally.rounds(rounds):
        done, interrupted = run_and_kill(WRITER, postgres_url, random)
        acknowledged = max(acknowledged, *(int(last) for (last,) in done))
        with closing(open_postgres(postgres_url)) as storage:
            last = storage.load(0).last_index
            assert last >= acknowledged
            assert last % 3 == 0, "half a write survived"
            assert storage.load(1).last_index == last // 3, "the partitions of one write were torn apart"
            assert storage.load(0).hard.commit == last - 3
            assert storage.identity.incarnation == 2 * round_
            assert [fault for p in (0, 1) for fault in storage.verify(p)] == []
            tally.kill(interrupted, sum(last >= int(index) for (index,) in interrupted))
