"""Concurrent writers that compete for the same versions: which may win, and what the losers must be told.

The model is a compare-and-set register for each stream. Each version has one winner, which expected the
previous version. A loser is told a version that the stream really had during its attempt. The checker is
the drill's (`allsource.cli.drill.checks`), which has its own tests.

Run as a program, the module is one of several competing processes:
`python -m tests.storage.competing_writers URL NUMBER STREAM...` writes with 16 tasks until it has won, and
prints the outcome of each attempt. It uses the machine's clock, so that attempts from different processes
can be ordered.
"""

import asyncio
import pickle
import sys
import time
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

from allsource import EventStreamRepository, open_repository
from allsource.cli.drill.checks import judge
from allsource.cli.drill.history import ACKNOWLEDGED, CONFLICT, Acknowledgement, Attempt, History, Written
from allsource.storage.model.answers import AppendResult
from allsource.storage.model.errors import WrongExpectedVersion
from allsource.storage.model.events import NewEvent
from allsource.storage.model.partition import partition_of

TASKS, THREADS, PROCESSES = 64, 8, 4
ONE = ("contended",)
MANY = (*(f"contended-{i}" for i in range(10)), *(f"contended-{i}{{shared}}" for i in range(6)))
"""Streams of several partitions, and six that share one."""

TIMEOUT_S = 60.0
_STREAMS_EACH = 4


class CompetingWriters:
    """Writers of these streams. Each tracks the versions that it expects, and updates them from
    responses."""

    def __init__(self, events: EventStreamRepository, streams: Sequence[str]) -> None:
        self._events = events
        self._streams = streams
        self.history = History()

    async def by_tasks(self, tasks: int, tries: int, name: str = "task") -> None:
        """Run the given number of tasks, each with the given number of attempts."""
        await asyncio.gather(*(self._task(f"{name}-{n}", n, tries) for n in range(tasks)))

    async def _task(self, name: str, number: int, tries: int) -> None:
        believed: Counter[str] = Counter()
        for stream in self._turns(number, tries):
            believed[stream] = await self._attempt(name, stream, believed[stream])

    async def by_threads(self, threads: int, tries: int) -> None:
        """Run the given number of threads. Each submits its attempts to the repository's loop and waits.
        Their first attempts start together, because a busy machine may run one thread after the other."""
        loop, start = asyncio.get_running_loop(), asyncio.Barrier(threads)

        async def attempt(number: int, turn: int, stream: str, expected: int) -> int:
            if turn == 0:
                await start.wait()
            return await self._attempt(f"thread-{number}", stream, expected)

        def thread(number: int) -> None:
            believed: Counter[str] = Counter()
            for turn, stream in enumerate(self._turns(number, tries)):
                call = attempt(number, turn, stream, believed[stream])
                believed[stream] = asyncio.run_coroutine_threadsafe(call, loop).result(TIMEOUT_S)

        pool = ThreadPoolExecutor(threads)  # the loop's own may have fewer
        try:
            await asyncio.gather(*(loop.run_in_executor(pool, thread, number) for number in range(threads)))
        finally:
            await asyncio.to_thread(pool.shutdown)

    def _turns(self, number: int, tries: int) -> list[str]:
        """The streams that one writer tries, in order. It shares half of them with the next writer, which
        tries them in the same turns."""
        first = number * _STREAMS_EACH // 2
        indexes = (first + (turn - first) % _STREAMS_EACH for turn in range(tries))
        return [self._streams[index % len(self._streams)] for index in indexes]

    async def _attempt(self, name: str, stream: str, expected: int) -> int:
        """Attempt one append. Returns the stream's version as the writer knows it afterwards."""
        event = NewEvent.json("Won", name)
        written = (Written(stream, event.id, event.data),)
        attempt = Attempt(name, partition_of(stream), expected, written, time.monotonic())
        try:
            done = await self._events.append_to_stream(stream, [event], expected)
        except WrongExpectedVersion as error:
            attempt.outcome, attempt.actual = CONFLICT, int(error.details["actual"])
        else:
            attempt.outcome = ACKNOWLEDGED
            attempt.places = (Acknowledgement(done.streams[0].last_version, done.first_position),)
        attempt.ended = time.monotonic()
        self.history.add(attempt)
        return attempt.actual if attempt.outcome == CONFLICT else attempt.last_version

    async def check(self) -> None:
        """Assert that the winners are those the model allows, and that only their events are stored, once
        and in order."""
        partitions = {partition_of(stream) for stream in self._streams}
        logs = {p: await self._events.read_partition(p, limit=None) for p in partitions}
        assert judge(self.history, logs) == []
        for stream in self._streams:
            attempts = [attempt for attempt in self.history.attempts if attempt.stream == stream]
            winners = [(a.last_version, a.events[0].id) for a in attempts if a.outcome == ACKNOWLEDGED]
            found = await self._events.read_stream(stream, limit=None)
            assert [(event.version, event.id) for event in found] == sorted(winners)
            assert [event.version for event in found] == list(range(1, len(winners) + 1))
            assert len(winners) < len(attempts), "nobody lost: they were not rivals"


async def all_at_once(events: EventStreamRepository, streams: Sequence[str], rounds: int) -> None:
    """In each round, all tasks expect the same version of a stream. One wins, and all others are told the
    version that the winner created."""
    for version in range(rounds):
        claims = [(streams[n % len(streams)], NewEvent.json("Won", n)) for n in range(TASKS)]
        outcomes = await asyncio.gather(
            *(events.append_to_stream(stream, [event], version) for stream, event in claims),
            return_exceptions=True,
        )
        winners: dict[str, NewEvent] = {}
        for (stream, event), outcome in zip(claims, outcomes, strict=True):
            if isinstance(outcome, AppendResult):
                assert stream not in winners, f"two winners of version {version + 1}"
                assert tuple(outcome.streams[0]) == (stream, version + 1, version + 1)
                winners[stream] = event
            else:
                assert isinstance(outcome, WrongExpectedVersion), outcome
                assert outcome.details["expected"] == (version or "no_stream")
                assert outcome.details["actual"] == version + 1
        for stream in streams:
            (newest,) = await events.read_stream(stream, from_version=version + 1)
            assert newest.id == winners[stream].id


# -- one of several processes

_PROCESS_TASKS = TASKS // PROCESSES
_PROCESS_TRIES = 16


async def _main(url: str, number: str, streams: Sequence[str]) -> None:
    async with open_repository(url) as events:
        writers = CompetingWriters(events, streams)
        print("ready", flush=True)
        sys.stdin.readline()
        deadline = time.monotonic() + TIMEOUT_S
        # A process that gets little CPU time can lose every race, but not after its rivals have finished.
        while not any(attempt.outcome == ACKNOWLEDGED for attempt in writers.history.attempts):
            await writers.by_tasks(_PROCESS_TASKS, _PROCESS_TRIES, f"process-{number}")
            if time.monotonic() > deadline:
                break
    print(pickle.dumps(writers.history.attempts).hex())


if __name__ == "__main__":
    asyncio.run(_main(sys.argv[1], sys.argv[2], sys.argv[3:]))
