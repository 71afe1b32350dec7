"""For generated classes: an accepted event reads back whole, a value that a release stored whole is still
accepted, and a snapshot changes no state."""

import json
from collections import Counter
from dataclasses import dataclass
from random import Random

import pytest

from allsource import InvalidRequest, open_repository
from allsource.typed import Aggregate, EventTypes, Typed, codecs, set_order
from tests.releases.builds import RELEASE_0_6, RELEASE_0_7, ROOT, build_of
from tests.typed import released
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


@pytest.mark.process
@pytest.mark.parametrize("release", [RELEASE_0_6, RELEASE_0_7])
def test_a_value_that_a_release_stored_whole_is_still_accepted(release, random):
    seed = random.getrandbits(32)
    earlier = json.loads(build_of(release).run("-m", released.__name__, seed, cwd=ROOT))
    assert any(is_whole for is_whole, _ in earlier)
    for (was_whole, data), (is_whole, result) in zip(earlier, released.outcomes(seed), strict=True):
        assert is_whole or not was_whole, f"{data} now gives {result}"
        if was_whole and release != RELEASE_0_6:  # which did not sort sets
            assert result == data


def test_a_walk_by_columns_changes_no_outcome(random, monkeypatch):
    for types, value in released.values(random.getrandbits(32)):
        outcomes = set()
        for size in (0, 1 << 30):
            monkeypatch.setattr(codecs, "LARGE_BYTES", size)
            monkeypatch.setattr(set_order, "LARGE_BYTES", size)
            outcomes.add(released.outcome(types, value))
        assert len(outcomes) == 1, value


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

    cached = Aggregate(events, cls, evolve, initial=initial, schema_version=1, every=1)
    plain = Aggregate(events, cls, evolve, initial=initial, every=0, schema_version=2)
    for drawn in all_drawn:
        await events.append(stream, drawn)
        expected = (await plain.load(stream)).state
        is_risky = folded[-1].is_risky
        await cached.load(stream)
        folded.clear()
        assert everything((await cached.load(stream)).state) == everything(expected), expected
        assert is_risky or not folded, f"no snapshot was used for {expected!r}"
