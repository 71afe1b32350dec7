"""Every kind of fault occurs in some schedule. A kind that is never drawn finds no bugs."""

import ast
from pathlib import Path

import pytest

from tests.simulation import themes
from tests.simulation.faults import STRIKES
from tests.simulation.mixture import KINDS
from tests.simulation.plan import MEMBERSHIP


@pytest.mark.completeness
def test_the_fault_kinds_drawn_are_exactly_those_implemented() -> None:
    tree = ast.parse(Path(themes.__file__).read_text())
    words = {node.value for node in ast.walk(tree) if isinstance(node, ast.Constant)}
    assert STRIKES.keys() == KINDS.keys() | {*MEMBERSHIP} | (STRIKES.keys() & words)
