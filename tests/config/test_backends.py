"""Code checks a backend's traits, and never compares its name."""

import ast

import pytest

from allsource.config.backends import BACKENDS
from allsource.storage.open import BACKENDS as OPENERS
from scripts.import_graph import modules, where_of


@pytest.mark.completeness
def test_every_backend_declares_its_traits() -> None:
    assert sorted(BACKENDS) == sorted(OPENERS)


def test_events_are_in_one_place_at_most() -> None:
    for traits in BACKENDS.values():
        assert not (traits.in_data_dir and traits.in_server)
        assert traits.survives_restart == (traits.in_data_dir or traits.in_server)


def test_no_code_compares_a_backend_by_name() -> None:
    breaches = [
        where_of(module.path, node)
        for module in modules()
        if any(f'"{name}"' in module.path.read_text() for name in BACKENDS)  # parsing every file takes long
        for node in ast.walk(ast.parse(module.path.read_text()))
        if isinstance(node, ast.Compare)
        for operand in (node.left, *node.comparators)
        if isinstance(operand, ast.Constant) and operand.value in BACKENDS
    ]
    assert not breaches, "\n".join(["", *breaches])
