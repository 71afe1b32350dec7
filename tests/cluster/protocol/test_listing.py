"""The pages of many partitions are merged into one ordered list of streams."""

import random

import pytest

from allsource.cluster.protocol.listing import MergedStreams
from allsource.cluster.protocol.requests import ListStreams, StreamsPage
from allsource.storage.model.answers import StreamInfo


class Partitions:
    """Streams by partition. A page holds the visible streams, which may be fewer than requested."""

    def __init__(self, chance: random.Random, partitions: int, streams: int) -> None:
        self.chance = chance
        self.of: dict[int, list[str]] = {partition: [] for partition in range(partitions)}
        for _ in range(streams):
            name = f"{chance.choice('abé')}{chance.randrange(10**6)}"
            self.of[chance.choice((0, chance.randrange(partitions)))].append(name)
        self.rounds = 0

    def in_order(self) -> list[str]:
        return sorted((name for names in self.of.values() for name in names), key=str.encode)

    def page(self, asked: ListStreams, hide: bool) -> StreamsPage:
        names = [name for name in self.in_order() if name in self.of[asked.partition]]
        names = [
            one for one in names if one.encode() > asked.after.encode() and one.startswith(asked.prefix)
        ]
        shown = names[: min(asked.limit, 7)]
        next_after = shown[-1] if len(names) > len(shown) else ""
        if hide and next_after:
            shown = []
        infos = tuple(StreamInfo(name, asked.partition, 1, 1, 1) for name in shown)
        return StreamsPage(asked.partition, infos, next_after)

    def listed(self, first: ListStreams, partitions: list[int]) -> list[str]:
        merged = MergedStreams(first, partitions)
        while questions := merged.questions():
            self.rounds += 1
            merged.answered([self.page(asked, hide=False) for asked in questions])
        return [info.stream for info in merged.streams]


@pytest.mark.parametrize("seed", range(20))
def test_the_result_is_one_sorted_list(seed: int) -> None:
    chance = random.Random(seed)
    world = Partitions(chance, chance.choice((1, 2, 32)), chance.choice((0, 3, 100)))
    names = world.in_order()
    for limit in (1, 5, 40, 2**63 - 1):
        for prefix in ("", "a", "é", "none"):
            for after in ("", "b", *names[50:51]):
                expected = [n for n in names if n.startswith(prefix) and n.encode() > after.encode()]
                first = ListStreams(0, prefix, after, limit)
                assert world.listed(first, list(world.of)) == expected[:limit], f"seed {seed}"


def test_an_empty_page_may_have_a_next_page() -> None:
    """The streams that the page scanned are not committed yet."""
    world = Partitions(random.Random(1), 2, 60)
    merged = MergedStreams(ListStreams(0, limit=1000), [0, 1])
    hidden = {name for asked in merged.questions() for name in _shown(world, asked)}
    merged.answered([world.page(asked, hide=True) for asked in merged.questions()])
    while questions := merged.questions():
        merged.answered([world.page(asked, hide=False) for asked in questions])
    assert [info.stream for info in merged.streams] == [n for n in world.in_order() if n not in hidden]


def _shown(world: Partitions, asked: ListStreams) -> list[str]:
    return [info.stream for info in world.page(asked, hide=False).streams]


def test_evenly_distributed_streams_take_one_round() -> None:
    chance = random.Random(3)
    world = Partitions(chance, 32, 0)
    for number in range(640):
        world.of[number % 32].append(f"s{chance.randrange(10**9)}")
    assert len(world.listed(ListStreams(0, limit=50), list(world.of))) == 50
    assert world.rounds <= 2
