"""For generated classes: an accepted event reads back whole, and a snapshot changes no state."""

from collections import Counter
from dataclasses import dataclass
from random import Random

import pytest

from allsource import InvalidRequest, open_repository
from allsource.typed import Aggregate, EventTypes, Typed
from tests.typed.generated import KINDS, Draw, Generator, everything, fields

CLASSES, VALUES = 15, 6


@dataclass
class Drawn:
    """The next state is the value that this seed gives."""

    seed: int
    risk: float


@pytest.fixture
def random(request):
    seed = request.config.getoption("seed")
    print(f"replay with --seed {seed}")
    return Random(f"{seed} {request.node.name}")


def draws(random):
    return [Drawn(random.getrandbits(32), risk) for risk in (0, 0.1, 0.4) for _ in range(VALUES // 3)]


@pytest.mark.parametrize("kind", KINDS)
def test_an_accepted_event_reads_back_with_every_field(kind, random):
    outcomes = Counter()
    for _ in range(CLASSES):
        cls, make = Generator(random, kind).record(kind, 2)
        types = EventTypes()
        types.register("Generated")(cls)
        for drawn in draws(random):
            value = make(draw := Draw(Random(drawn.seed), drawn.risk), is_root=True)
            try:
                event = types.to_event(value)
            except InvalidRequest as error:
                named = error.message.partition("cannot be stored: ")[2]
                assert draw.is_risky, f"{value!r} is rejected: {error}"  # noqa: PT017
                assert named.startswith(("f0", "f1", "f2")), f"no field is named for {value!r}: {named}"
                outcomes["rejected"] += 1
            else:
                assert fields(types.to_value(event)) == fields(value), value
                outcomes["accepted"] += 1
    assert outcomes["accepted"] >= CLASSES * VALUES // 3, outcomes


@pytest.mark.parametrize("kind", KINDS)
async def test_a_load_gives_the_same_state_with_and_without_snapshots(kind, random):
    types = EventTypes()
    types.register("Drawn")(Drawn)
    async with open_repository("memory://") as store:
        events = Typed(store, types)
        for number in range(CLASSES):
            cls, make = Generator(random, kind).record(kind, 2)
            await check_states(events, f"s-{number}", cls, make, draws(random))


async def check_states(events, stream, cls, make, all_drawn):
    folded = []

    def evolve(state, drawn):
        folded.append(Draw(Random(drawn.seed), drawn.risk))
        return make(folded[-1])

    def initial():
        return make(Draw(Random(0), 0))

    cached = Aggregate(events, cls, evolve, initial=initial, every=1)
    plain = Aggregate(events, cls, evolve, initial=initial, every=0, schema_version=2)
    for drawn in all_drawn:
        await events.append(stream, drawn)
        expected = (await plain.load(stream)).state
        is_risky = folded[-1].is_risky
        await cached.load(stream)
        folded.clear()
        assert everything((await cached.load(stream)).state) == everything(expected), expected
        assert is_risky or not folded, f"no snapshot was used for {expected!r}"
