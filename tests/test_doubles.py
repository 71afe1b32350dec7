"""Every mutant and test double still fits the code that it replaces."""

import re
from pathlib import Path
from pkgutil import resolve_name

import pytest

from tests.doubles import outdated
from tests.lifecycle.machines import SHORT_TIMERS

ROOT = Path(__file__).resolve().parents[1]


def faults_in(*patterns: str, is_strict: bool) -> list[str]:
    sources = {path: path.read_text() for pattern in patterns for path in ROOT.glob(pattern)}
    assert sources
    return [
        f"{path.relative_to(ROOT)}:{line}: {fault}"
        for path, source in sources.items()
        if re.search(r"patch|\nclass \w+\(", source)  # parsing every file takes long
        for line, fault in outdated(source, is_strict=is_strict)
    ]


@pytest.mark.completeness
def test_every_mutant_fits_the_code() -> None:
    faults = faults_in("tests/simulation/*.py", "tests/lifecycle/*.py", is_strict=True)
    assert not faults, "\n".join(faults)


@pytest.mark.completeness
def test_every_pause_that_the_lifecycle_test_shortens_exists() -> None:
    for path in SHORT_TIMERS:
        assert isinstance(resolve_name(f"allsource.{path}"), int | float), path


def test_every_double_fits_the_code() -> None:
    faults = faults_in("tests/**/*.py", "integration/*.py", "integration/*/*.py", is_strict=False)
    assert not faults, "\n".join(faults)


@pytest.mark.parametrize(
    ("double", "fits"),
    [
        ("patch.object(MemoryNode, 'advance', lambda self, by: None)", True),
        ("patch.object(MemoryNode, 'advance', lambda *_: None)", True),
        ("patch.object(MemoryNode, 'advance', lambda self: None)", False),
        ("patch.object(MemoryNode, 'advance', lambda self, by, more: None)", False),
        ("patch.object(MemoryNode, 'leave_next_append_unknown', lambda self, *, kept: None)", False),
        ("patch.object(MemoryNode, 'gone')", False),
        ("monkeypatch.setattr('allsource.testing.GONE', 1)", False),
        ("monkeypatch.setattr('allsource.testing.NEW', 1, raising=False)", True),
        ("def short(self): ...\nmonkeypatch.setattr(MemoryNode, 'advance', short)", False),
        ("class Node(MemoryNode):\n def advance(self): ...", False),
        ("Mutant('testing.node.MemoryNode.advance', lambda self: None, 'steps', 'complaint')", False),
    ],
)
def test_an_outdated_double_is_found(double: str, fits: bool) -> None:
    faults = list(outdated(f"from allsource.testing.node import MemoryNode\n{double}", is_strict=False))
    assert len(faults) == (not fits)


def test_only_a_mutant_must_accept_optional_parameters() -> None:
    source = "patch('allsource.testing.node.MemoryNode.working', lambda self: None)"
    assert list(outdated(source, is_strict=True))
    assert not list(outdated(source, is_strict=False))
