"""Varied events, which depend only on a seed and on their number."""

from collections.abc import Iterable
from functools import cache
from random import Random
from typing import Any, NamedTuple
from uuid import UUID

from msgspec import Raw
from msgspec.json import encode

from allsource import NewEvent

SHORT, LONG = PREFIXES = "order-", "ledger-"
_TYPES = "OrderPlaced OrderPaid OrderShipped ItemAdded ItemRemoved AddressChanged NoteAdded OrderCancelled"
_ALPHABETS = (
    *["abcdefghijklmnopqrstuvwxyz"] * 6,
    *("aeiouäöüßéèçñlrst", "бвгджзиклмнптфцчшя", "注文商品配送東京大阪支払", 'ab🙂🚚"\n'),
)
_BYTES_MIN, _BYTES_MAX, _LINE_BYTES = 50, 20_000, 150


class Sample(NamedTuple):
    stream: str
    type: str
    value: dict[str, Any]
    meta: dict[str, str]
    labels: list[str]
    """A customer with about ten events, and a region with half of all."""
    data: bytes
    metadata: bytes

    def event(self) -> NewEvent:
        return NewEvent(self.type, self.data, self.metadata)

    def as_json(self) -> dict[str, Any]:
        return {"type": self.type, "data": Raw(self.data), "metadata": Raw(self.metadata)}


def count_sampled(streams: Iterable[str]) -> int:
    """How many are streams of samples. The groups of earlier rows have added system streams to a store."""
    return sum(stream.startswith(PREFIXES) for stream in streams)


@cache
def _vocabulary(seed: int) -> tuple[list[str], list[dict[str, Any]]]:
    """Words, and the lines of orders."""
    random = Random(seed)
    words = [
        "".join(random.choices(random.choice(_ALPHABETS), k=random.randint(2, 9))) for _ in range(5000)
    ]
    return words, [
        {
            "sku": f"{random.getrandbits(40):x}",
            "text": " ".join(random.choices(words, k=random.randint(1, 12))),
            "quantity": random.randint(1, 99),
            "price": round(random.uniform(0, 500), 2),
            "tags": random.choices(words, k=random.randint(0, 3)),
        }
        for _ in range(10_000)
    ]


def make_samples(seed: int, count: int) -> list[Sample]:
    """The first one is in a short stream."""
    random, (words, lines), types = Random(f"{seed} {count}"), _vocabulary(seed), _TYPES.split()

    def sample(number: int) -> Sample:
        size = _BYTES_MIN * (_BYTES_MAX / _BYTES_MIN) ** (random.random() ** 2)
        note = " ".join(random.choices(words, k=random.randint(1, 2 if size < 100 else 8)))
        value = {"number": number, "total": round(random.uniform(0, 9999), 2), "note": note}
        if size > 180:
            value["lines"] = random.choices(lines, k=int(size / _LINE_BYTES))
        if number and random.random() < 0.2:
            stream = f"{LONG}{random.randrange(3)}"
        else:
            stream = f"{SHORT}{max(0, number // 5 - random.randrange(40))}"
        meta = {"user": random.choice(words), "request": str(UUID(int=random.getrandbits(128), version=4))}
        labels = [f"customer:{random.randrange(count // 10 + 1)}", f"region:{random.randrange(2)}"]
        return Sample(stream, random.choice(types), value, meta, labels, encode(value), encode(meta))

    return list(map(sample, range(count)))
