"""Upcasting converts the data of old events, step by step, to the current schema.

A step leads from one version of an event type to the next, or to a version of another type. Before the
first read, `plan` checks that every chain of steps ends at a current version.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

from allsource.storage.model.errors import InvalidRequest

Upcaster = Callable[[Any], Any]
"""Converts an event's JSON data to that of the next version."""


class Schema(NamedTuple):
    """A version of an event type's data."""

    type: str
    version: int

    def __str__(self) -> str:
        return f"{self.type} version {self.version}"


class Step(NamedTuple):
    """One registered upcaster and its target."""

    upcaster: Upcaster
    to: Schema


class UpcastChain(NamedTuple):
    """The upcasters from an old schema to the current one, in order."""

    upcasters: tuple[Upcaster, ...]
    to: Schema


def plan(current: Mapping[str, int], steps: Mapping[Schema, Step]) -> dict[Schema, UpcastChain]:
    """Find the chain of upcasters for each old schema. `current` has the newest version of each type with a
    class.

    Raises `InvalidRequest`, which names every gap, cycle and unused step.
    """
    faults = list(_gaps(current, steps))
    ways = {}
    for start in steps:
        if start.version >= current.get(start.type, start.version + 1):
            faults.append(
                f"the upcaster from {start} is never used: the class of this type has no later version"
            )
            continue
        passed, at = [start], steps[start].to
        while at in steps and at not in passed:
            passed.append(at)
            at = steps[at].to
        if at in passed:
            faults.append(f"the upcasters from {start} form a cycle")
        elif current.get(at.type) != at.version:
            faults.append(f"the upcasters from {start} end at {at}, which has no class and no upcaster")
        ways[start] = UpcastChain(tuple(steps[schema].upcaster for schema in passed), at)
    if faults:
        raise InvalidRequest("the event types do not fit together: " + "; ".join(dict.fromkeys(faults)))
    return ways


def _gaps(current: Mapping[str, int], steps: Iterable[Schema]) -> Iterable[str]:
    """The versions that events may have and that no upcaster converts."""
    below = dict(current)
    for schema in steps:
        if schema.type not in current:  # a renamed type, whose last step leads to another type
            below[schema.type] = max(below.get(schema.type, 0), schema.version + 1)
    known = set(steps)
    for type_, end in below.items():
        for version in range(1, end):
            if Schema(type_, version) not in known:
                yield f"there is no upcaster from {Schema(type_, version)}"
