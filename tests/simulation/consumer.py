"""Simulated clients move marks like fenced consumers, some of them with a stale generation."""

from allsource.storage.model.entry import Mark
from tests.simulation.world import World

CLIENTS_MAX = 64
"""Exceeds the number of clients that move marks, so that each has its own positions."""


class Consumer:
    """Generates a client's mark moves. They go forward, usually in the last known generation. Sometimes the
    client takes over with a new generation, and sometimes it has missed another client's takeover. Every
    move is unique across all clients."""

    def __init__(self, number: int, world: World) -> None:
        self._number = number
        self._world = world
        self._believed: dict[tuple[int, str], tuple[int, int]] = {}
        self._made: set[tuple[int, str, int, int]] = set()

    def knows(self, partition: int, name: str, state: tuple[int, int]) -> None:
        """The mark was seen at `(generation, position)`."""
        self._believed[partition, name] = state

    def move(self, partition: int, name: str) -> Mark:
        """A new, unique move."""
        random = self._world.random
        generation, position = self._believed.get((partition, name), (0, 0))
        generation = max(0, generation + random.choices((0, 1, -1), (7, 2, 1))[0])
        step = position // CLIENTS_MAX + random.randint(0, 2)
        while (move := (partition, name, step * CLIENTS_MAX + self._number, generation)) in self._made:
            step += 1
        self._made.add(move)
        return Mark(*move[1:])
