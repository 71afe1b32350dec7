"""Writers that also truncate, delete and erase their streams, and the checks of what they removed.

Each writer owns one stream and repeats a call until it knows the outcome, so it always knows what the
stream must hold. Every event's data is a random marker, which a search of files and logs can recognize.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from random import Random

from allsource.cli.drill.checks import Fault, Log
from allsource.client import Client
from allsource.storage.model.errors import NotFound, OutcomeUnknown, Unavailable, WrongExpectedVersion
from allsource.storage.model.events import BINARY, Event, NewEvent

PAUSE_S = 0.2
EVENTS_MAX = 50
"""A writer deletes its stream when it has this many events, so that one page holds them all."""
SEARCHED_MAX = 200
"""How many of the newest markers are searched for in each file."""


class Deleter:
    """One writer. `live` has the data of its stream by version, and `removed` the time at which the removal
    of each marker was acknowledged."""

    def __init__(self, client: Client, stream: str, chance: Random, clock: Callable[[], float]) -> None:
        self.stream = stream
        self.live: dict[int, bytes] = {}
        self.removed: dict[bytes, float] = {}
        self.faults: list[Fault] = []
        self.stopping = False
        self._client = client
        self._chance = chance
        self._clock = clock
        self._version = 0
        self._exists = False

    async def run(self) -> None:
        """Change the stream, and read it after each change, until `stopping` or the first fault."""
        while not self.stopping and not self.faults:
            change = self._append
            if len(self.live) >= EVENTS_MAX:
                change = self._delete
            elif self.live:
                change = self._chance.choice(
                    [self._append] * 4 + [self._truncate, self._erase, self._delete]
                )
            await change()
            self.faults += self.compare(await _patiently(self._read))
            await asyncio.sleep(self._chance.uniform(0, 2 * PAUSE_S))

    def compare(self, events: Iterable[Event]) -> Iterator[Fault]:
        """Report it unless these events of its stream are exactly the live ones."""
        found = [(event.version, event.data) for event in events]
        if found != list(self.live.items()):
            shown = [
                [(version, data.hex()[:8]) for version, data in one] for one in (found, self.live.items())
            ]
            yield Fault("deletion", f"{self.stream!r} holds {shown[0]}, and should hold {shown[1]}")

    async def _read(self) -> Sequence[Event]:
        try:
            return (await self._client.read_stream(self.stream)).events
        except NotFound:
            return ()

    async def _append(self) -> None:
        markers = [self._chance.randbytes(24) for _ in range(self._chance.randint(1, 3))]
        events = [NewEvent("torture.Marked", marker, encoding=BINARY) for marker in markers]
        expected = self._version if self._exists else 0
        await _patiently(lambda: self._client.append(self.stream, events, expected_version=expected))
        self.live.update(enumerate(markers, self._version + 1))
        self._version += len(markers)
        self._exists = True

    async def _truncate(self) -> None:
        before = self._chance.choice(list(self.live)) + 1
        await _patiently(lambda: self._client.truncate(self.stream, before))
        self._note([self.live.pop(version) for version in list(self.live) if version < before])

    async def _erase(self) -> None:
        version = self._chance.choice(list(self.live))
        await _patiently(lambda: self._client.erase(self.stream, [version]))
        self._note([self.live[version]])
        self.live[version] = b""

    async def _delete(self) -> None:
        with suppress(WrongExpectedVersion):  # an earlier call deleted it, which the next read confirms
            await _patiently(lambda: self._client.delete(self.stream, expected_version=self._version))
        self._note(self.live.values())
        self.live, self._exists = {}, False

    def _note(self, markers: Iterable[bytes]) -> None:
        self.removed.update((marker, self._clock()) for marker in markers if marker)


async def _patiently[T](call: Callable[[], Awaitable[T]]) -> T:
    while True:
        with suppress(Unavailable, OutcomeUnknown):
            return await call()
        await asyncio.sleep(PAUSE_S)


def judge_deletions(deleters: Sequence[Deleter], logs: Mapping[int, Log]) -> Iterator[Fault]:
    """The partitions hold exactly the live events of each writer's stream."""
    for deleter in deleters:
        yield from deleter.faults
        yield from deleter.compare(e for log in logs.values() for e in log if e.stream == deleter.stream)


def judge_returned(removed: Iterable[bytes], logs: Mapping[int, Log]) -> Iterator[Fault]:
    """No event has one of these markers."""
    markers = set(removed)
    for event in (event for log in logs.values() for event in log if event.data in markers):
        yield Fault("deletion", f"{event.stream!r} version {event.version} was removed, and has returned")


def judge_files(
    removed: Mapping[bytes, float], live: Sequence[bytes], files: Iterable[Path]
) -> Iterator[Fault]:
    """No file holds a removed marker. Some file holds a live one, or the search shows nothing."""
    newest = sorted(removed, key=removed.__getitem__)[-SEARCHED_MAX:]
    finds_live = not live
    for file in files:
        with suppress(FileNotFoundError):  # a compaction has replaced it
            content = file.read_bytes()
            finds_live = finds_live or any(marker in content for marker in live)
            if count := sum(marker in content for marker in newest):
                yield Fault("deletion", f"{file} holds the data of {count} removed events")
    if not finds_live:
        yield Fault("deletion", "the search of the files does not even find the live events")
