"""Compares the compiled build with its Python source, each in a separate process."""

import subprocess
import sys
from importlib import import_module

import pytest

from allsource.cluster.consensus.multiraft import MultiRaft
from allsource.node.compiled import loading
from allsource.node.compiled.modules import MODULES

pytestmark = pytest.mark.skipif(not loading.is_used(), reason="for the run on machine code")

DECODERS = """
import gc, msgspec, allsource.node.daemon
decoders = [one for one in gc.get_objects() if isinstance(one, msgspec.msgpack.Decoder)]
print(*sorted(repr(msgspec.inspect.type_info(one.type)) for one in decoders), sep="\\n")
"""


def output_of(*arguments: str) -> list[str]:
    return subprocess.check_output([sys.executable, *arguments], cwd=loading.ROOT, text=True).splitlines()


def test_external_input_is_decoded_with_the_same_types_and_bounds() -> None:
    pure = output_of("-c", DECODERS)
    assert any("ChunkHead" in line and "le=256" in line for line in pure)
    assert output_of("-c", "import tests.compiled" + DECODERS) == pure


def test_no_attribute_is_declared_again_by_a_subclass() -> None:
    """mypyc reports such an attribute twice to the garbage collector, which then never frees its cycles."""
    classes = {
        one for name in MODULES for one in vars(import_module(name)).values() if isinstance(one, type)
    }
    native = {cls: getattr(cls, "__mypyc_attrs__", ()) for cls in classes}
    assert "groups" in native[MultiRaft]
    assert [cls for cls, attributes in native.items() if len(set(attributes)) < len(attributes)] == []


@pytest.mark.parametrize("schedule", ["--seed 3", "--seed 60", "--seed 9 --theme consumed"])
def test_a_schedule_runs_identically_step_by_step(schedule: str) -> None:
    pure = output_of("-m", "tests.simulation", "--trace", *schedule.split())
    assert len(pure) > 100
    assert output_of("-m", "tests.simulation.compiled", "--trace", *schedule.split()) == pure
