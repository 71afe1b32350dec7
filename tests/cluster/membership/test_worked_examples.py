"""Executes the tables in the docstrings of the rules about disk space."""

import ast
import re
from dataclasses import replace
from pathlib import Path

import pytest

from allsource.cluster.membership.changes import changed
from allsource.cluster.membership.cluster_map import MemberState
from allsource.cluster.membership.inventory import HeldReplica, Inventory
from allsource.cluster.membership.projection import Fit, Projection
from allsource.cluster.membership.relief import Relief, reliefs
from allsource.cluster.membership.space import Space
from tests.cluster.membership.layouts import SIZE, TIGHT, founded, free_for, observed

GIB = 1 << 30
SOURCES = Path(__file__).parents[3] / "cluster" / "membership"


def table_of(module, function):
    """The rows of the table that ends a docstring. Compiled code has none, so this reads the source."""
    nodes = ast.walk(ast.parse((SOURCES / f"{module}.py").read_text()))
    (found,) = [node for node in nodes if isinstance(node, ast.FunctionDef) and node.name == function]
    _, *rows = ast.get_docstring(found).rpartition("\n\n")[2].strip().splitlines()
    assert rows
    return [re.split(" {2,}", row.strip()) for row in rows]


@pytest.mark.parametrize(("source", "free", "free_with_copy", "fit"), table_of("projection", "fit"))
def test_what_fits(source, free, free_with_copy, fit):
    machines = {"giver": "receiver" if source == "this machine" else "giver", "receiver": "receiver"}
    space = Space(int(free) * GIB, reserve=5 * GIB, stored=80 * GIB)
    known = Inventory(
        {0: {"giver": HeldReplica(20 * GIB, is_hosted=True)}}, {0: ("giver",)}, {"receiver": space}
    )
    assert space.with_more(known.sizes[0]).free == int(free_with_copy) * GIB
    assert Projection(known, machines, [["giver"]]).fit(0, "receiver", instead_of="giver") is Fit[fit]


@pytest.mark.parametrize(("n3", "n4", "disk_4", "disk_5", "target"), table_of("relief", "_without_copies"))
def test_which_copies_are_given_up(n3, n4, disk_4, disk_5, target):
    first = founded(5)
    others = [first.nodes_of(partition) for partition in range(1, first.control + 1)]
    voting = first.with_rows([("n1", "n2", "n3"), *others])
    states = {"n3": "member" if n3 == "lost" else n3, "n4": n4}
    lost = ("n3",) if n3 == "lost" else ()
    now = replace(
        voting.with_rows([("n1", "n2", "n4"), *others]),
        members=tuple(changed(m, state=MemberState(states.get(m.id, "member"))) for m in first.members),
        lost=lost,
    )
    free = {
        "roomy": 1 << 40,
        "filling with the copy": free_for(1, 0, TIGHT),
        "tight with the copy": free_for(1, 0, TIGHT) - 1,
        "tight": 0,
    }
    sizes = [SIZE] + [0] * (first.partitions - 1)
    seen = observed(now, *lost, voting=voting, sizes=sizes, free={"n4": free[disk_4], "n5": free[disk_5]})
    decision = reliefs(now, seen).get("n4", Relief()).decision
    assert (decision(now) if decision else now).nodes_of(0) == ("n1", "n2", target)
