"""Machine code beside the Python that it was made from, each in a process of its own."""

from __future__ import annotations

import subprocess
import sys

import pytest

from allsource.node.compiled import loading

pytestmark = pytest.mark.skipif(not loading.is_used(), reason="for the run on machine code")

DECODERS = """
import gc, msgspec, allsource.node.daemon
decoders = [one for one in gc.get_objects() if isinstance(one, msgspec.msgpack.Decoder)]
print(*sorted(repr(msgspec.inspect.type_info(one.type)) for one in decoders), sep="\\n")
"""


def told_by(*arguments: str) -> list[str]:
    return subprocess.check_output([sys.executable, *arguments], cwd=loading.ROOT, text=True).splitlines()


def test_what_comes_from_outside_is_decoded_by_the_same_types_with_the_same_bounds() -> None:
    pure = told_by("-c", DECODERS)
    assert any("ChunkHead" in line and "le=256" in line for line in pure)
    assert told_by("-c", "import tests.compiled" + DECODERS) == pure


@pytest.mark.parametrize("schedule", ["--seed 3", "--seed 60", "--seed 9 --theme consumed"])
def test_a_schedule_takes_the_same_course_step_by_step(schedule: str) -> None:
    pure = told_by("-m", "tests.simulation", "--trace", *schedule.split())
    assert len(pure) > 100
    assert told_by("-m", "tests.simulation.compiled", "--trace", *schedule.split()) == pure
