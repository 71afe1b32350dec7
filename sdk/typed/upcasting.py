"""Upcasters: the data of old events, lifted step by step to what the program knows today.

A step leads from one version of an event type to the next, or to a version of another type. `plan` checks
that every step ends at a version that is current, before the first event is read.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

from allsource.storage.model.errors import InvalidRequest

Upcaster = Callable[[Any], Any]
"""From the JSON value of an event's data to that of the next version."""


class Schema(NamedTuple):
    """A version of an event type's data."""

    type: str
    version: int

    def __str__(self) -> str:
        return f"{self.type} version {self.version}"


class Step(NamedTuple):
    """What `upcast` was given."""

    upcaster: Upcaster
    to: Schema


class Way(NamedTuple):
    """From an old schema to the current one: all upcasters, in order."""

    upcasters: tuple[Upcaster, ...]
    to: Schema


def plan(current: Mapping[str, int], steps: Mapping[Schema, Step]) -> dict[Schema, Way]:
    """The way from each old schema. `current`: the newest version of each type that has a class.

    Raises `InvalidRequest`, which names every gap, circle and step that nothing takes.
    """
    faults = list(_gaps(current, steps))
    ways = {}
    for start in steps:
        if start.version >= current.get(start.type, start.version + 1):
            faults.append(f"nothing is lifted from {start}: the class of this type has no later version")
            continue
        passed, at = [start], steps[start].to
        while at in steps and at not in passed:
            passed.append(at)
            at = steps[at].to
        if at in passed:
            faults.append(f"the upcasters from {start} lead in a circle")
        elif current.get(at.type) != at.version:
            faults.append(f"the upcasters from {start} end at {at}, which has no class and no upcaster")
        ways[start] = Way(tuple(steps[schema].upcaster for schema in passed), at)
    if faults:
        raise InvalidRequest("the event types do not fit together: " + "; ".join(dict.fromkeys(faults)))
    return ways


def _gaps(current: Mapping[str, int], steps: Iterable[Schema]) -> Iterable[str]:
    """Versions that events may have and from which no step leads."""
    below = dict(current)
    for schema in steps:
        if schema.type not in current:  # a former type: its last step leads to another one
            below[schema.type] = max(below.get(schema.type, 0), schema.version + 1)
    known = set(steps)
    for type_, end in below.items():
        for version in range(1, end):
            if Schema(type_, version) not in known:
                yield f"no upcaster leads on from {Schema(type_, version)}"
