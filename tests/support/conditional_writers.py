"""Writers with random conditions under one tag, and the replay that judges them (RULES.md, checker 12).

Each event stores its labels, and the query and `after` of its append, so the log alone shows whether an
append should have failed. Every other writer uses only a label of its own and a stale `after`, and must
never be rejected. The replay has its own matching, independent of the product's.

Run as a program, the module is one of several processes that share a repository:
`python -m tests.support.conditional_writers URL SEED FIRST COUNT ROUNDS` prints its record.
"""

import asyncio
import pickle
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import count
from random import Random
from typing import Any

from allsource import open_repository
from allsource.storage.model.answers import StreamAppend
from allsource.storage.model.errors import ConditionFailed, OutcomeUnknown, Unavailable
from allsource.storage.model.events import Event, NewEvent
from allsource.storage.model.labels import Condition, Match

TAG = "conditions"
WRITERS = 20
LABELS = tuple(f"shared:{number}" for number in range(6))
TYPES = ("A", "B", "C")
_PAUSE_S = 0.02
_READ_BACK = 20
"""A read begins this far before the last number that its writer knows."""

Query = Sequence[Sequence[Sequence[str]]]
"""`(labels, types)` for each item."""


@dataclass
class Record:
    """What the writers were told."""

    acknowledged: list[tuple[bytes, int]] = field(default_factory=list)
    """The last event's id and tag number."""
    rejected: list[tuple[bytes, Query, int, int]] = field(default_factory=list)
    """The last event's id, the query, `after`, and the number of the event that was blamed."""
    reads: list[tuple[Query, int, int, list[int]]] = field(default_factory=list)
    """The query, the first number, `last_number`, and the numbers of the returned events."""

    def add(self, other: Record) -> None:
        self.acknowledged += other.acknowledged
        self.rejected += other.rejected
        self.reads += other.reads


class Writer:
    """One writer on a client or a repository."""

    def __init__(self, store: Any, seed: int, number: int, record: Record) -> None:
        self._store = store
        self._random = Random(f"conditions {seed} {number}")
        self._own = f"own:{number}" if number % 2 else ""
        self._record = record
        self._known = 0

    async def run(self, rounds: int) -> None:
        for _ in range(rounds):
            await self.write()

    async def write(self) -> None:
        """Make one append, and repeat it until its outcome is known."""
        query = [Match([self._own])] if self._own else self._query()
        after = self._known if self._own else await self._read(query)
        plain = [list(map(list, item)) for item in query]
        parts = [self._part(plain, after, is_first=not n) for n in range(self._random.choice((1, 1, 2)))]
        last_id, condition = parts[-1].events[-1].id, Condition(query, after)
        try:
            result = await self._until_answered(lambda: self._store.append_many(parts, fail_if=condition))
        except ConditionFailed as error:
            self._record.rejected.append((last_id, plain, after, error.details.get("number", 0)))
        else:
            self._known = result.tag_number
            self._record.acknowledged.append((last_id, result.tag_number))

    def _query(self) -> list[Match]:
        random = self._random
        return [
            Match(
                random.sample(LABELS, random.choices((0, 1, 2), (1, 12, 7))[0]) or (),
                random.sample(TYPES, random.choice((0, 1, 1, 2))) or (),
            )
            for _ in range(random.choices((0, 1, 2, 3), (1, 20, 8, 2))[0])
        ]

    async def _read(self, query: list[Match]) -> int:
        """The `after` of the next append: usually the read's, and sometimes an earlier one."""
        first = max(1, self._known - _READ_BACK)
        page = await self._until_answered(
            lambda: self._store.read_tag(TAG, query=query or Match(), from_number=first)
        )
        numbers = [event.tag_number for event in page.events]
        self._record.reads.append((query, first, page.last_number, numbers))
        self._known = page.last_number
        return max(0, page.last_number - self._random.choice((0, 0, 0, 1, 2, 5)))

    def _part(self, query: Query, after: int, *, is_first: bool) -> StreamAppend:
        random, events = self._random, []
        labels = [self._own] if self._own else random.sample(LABELS, random.choice((0, 1, 2, 2, 3)))
        for offset in range(random.choice((1, 1, 3))):
            data = {"labels": labels, "query": query, "after": after, "begins": is_first and not offset}
            events.append(NewEvent.json(random.choice(TYPES), data, id=random.randbytes(16)))
        return StreamAppend(f"s{random.randrange(4)}{{{TAG}}}", events, labels=labels)

    async def _until_answered(self, call: Callable[[], Any]) -> Any:
        while True:
            try:
                return await call()
            except OutcomeUnknown, Unavailable:
                await asyncio.sleep(_PAUSE_S)


async def write_together(store: Any, seed: int, numbers: Sequence[int], rounds: int) -> Record:
    """Run these writers at once."""
    record = Record()
    await asyncio.gather(*[Writer(store, seed, number, record).run(rounds) for number in numbers])
    return record


def complaints(record: Record, events: Sequence[Event]) -> Iterator[str]:  # noqa: C901
    """Replay all events of the tag, in order."""
    stored = [(event.type, event.json()) for event in events]
    numbers = {event.id: event.tag_number for event in events}
    if [event.tag_number for event in events] != list(range(1, len(numbers) + 1)):
        yield "the tag has a gap, or an event twice"

    def matching(query: Query, first: int, last: int) -> list[int]:
        return [
            number
            for number, (event_type, data) in zip(count(first), stored[first - 1 : last])
            if not query
            or any(
                set(labels) <= set(data["labels"]) and event_type in (types or TYPES)
                for labels, types in query
            )
        ]

    for number, (_, data) in enumerate(stored, 1):
        if data["after"] >= number:
            yield f"event {number} was appended after {data['after']}"
        elif data["begins"] and (missed := matching(data["query"], data["after"] + 1, number - 1)):
            yield f"the append of event {number} should have failed: {missed} match {data}"
    for event_id, number in record.acknowledged:
        if numbers.get(event_id) != number:
            yield f"an append was acknowledged at {number}, and is at {numbers.get(event_id)}"
    for event_id, query, after, number in record.rejected:
        if event_id in numbers:
            yield f"event {numbers[event_id]} was rejected, and is stored"
        if query and query[0][0] and query[0][0][0].startswith("own:"):
            yield f"a writer with the label of its own {query} was rejected"
        elif matching(query, after + 1, number) != [number]:
            yield f"{query} after {after} was rejected for event {number}, which is not the first match"
    for query, first, last, returned in record.reads:
        if last > len(stored) or returned != matching(query, first, last):
            yield f"a read of {query} from {first} to {last} returned {returned}"


async def _main(url: str, seed: int, first: int, writers: int, rounds: int) -> None:
    async with open_repository(url) as events:
        print("ready", flush=True)
        sys.stdin.readline()
        record = await write_together(events, seed, range(first, first + writers), rounds)
    print(pickle.dumps(vars(record)).hex())


if __name__ == "__main__":
    asyncio.run(_main(sys.argv[1], *map(int, sys.argv[2:])))
