"""The links between events, and the tree of effects that they form. Pure.

Any writer can put anything into the metadata, so links can be malformed or form cycles. A recurring timer
makes a chain of thousands, so a tree is a flat list of rows, and nothing here recurses.
`node/console/static/views/streams/cause-tree.js` does the same for the console.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, Literal, NamedTuple
from uuid import UUID

import msgspec

from allsource.storage.model.appends.append_context import (
    CAUSATION_ID,
    CAUSATION_STREAM,
    CAUSATION_VERSION,
    correlation_of,
    members_of,
)
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import Event
from allsource.storage.model.partition import check_name

type Reason = Literal["erased", "deleted", "hidden", "replaced", "unplaced", "invalid", "cycle", "limit"]

_VERSION_MAX = 2**53 - 1
"""No stream is as long, and the console reads the same numbers exactly."""


class Link(NamedTuple):
    """What an event records about its cause. Other programs may record no place."""

    id: UUID
    stream: str | None = None
    version: int | None = None


class Gap(NamedTuple):
    """Stands for a cause that cannot be shown."""

    reason: Reason
    link: Link | None = None


class Row(NamedTuple):
    """A row's cause is the nearest earlier row with a smaller depth."""

    depth: int
    item: Event | Gap


def link_of(event: Event) -> Link | Gap | None:
    """None if the event names no cause, and a gap if that name is not an event id."""
    members = members_of(event.metadata) or {}
    if bytes(members.get(CAUSATION_ID, b"null")) == b"null":
        return None
    if (id_ := uuid_of(_member(members, CAUSATION_ID, str))) is None:
        return Gap("invalid")
    stream, version = _member(members, CAUSATION_STREAM, str), _member(members, CAUSATION_VERSION, int)
    with suppress(InvalidRequest):
        check_name(stream, "a stream id")
        if version is not None and 1 <= version <= _VERSION_MAX:
            return Link(id_, stream, version)
    return Link(id_)


def uuid_of(text: str | None) -> UUID | None:
    try:
        return UUID(text or "")
    except ValueError:
        return None


def _member(members: Mapping[str, msgspec.Raw], key: str, kind: type) -> Any:
    try:
        return msgspec.json.decode(members.get(key, b"null"), type=kind)
    except ValueError:
        return None


def effects_of(event: Event, later: Iterable[Event], gaps: Iterable[Gap]) -> tuple[list[Row], list[Row]]:
    """The event's effects among the `later` events of its correlation, and its possible effects.

    The `gaps` are missing causes of later events. A gap has lost its own link, so it certainly descends
    from the event only if that begins the correlation.
    """
    children: dict[UUID, list[Event]] = {}
    for each in later:
        if isinstance(link := link_of(each), Link) and each.id != event.id:
            children.setdefault(link.id, []).append(each)
    effects = _rows(children.pop(event.uuid, []), children)
    below_gaps = _rows([gap for gap in gaps if gap.link and gap.link.id in children], children)
    if correlation_of(event) == str(event.uuid):
        return effects + below_gaps, []
    return effects, below_gaps


def _rows(tops: Iterable[Event | Gap], children: dict[UUID, list[Event]]) -> list[Row]:
    """The trees below `tops`, depth first. Each list of children is used once, which ends cycles."""
    rows, pending = [], [Row(1, top) for top in tops][::-1]
    while pending:
        rows.append(row := pending.pop())
        named = row.item.link and row.item.link.id if isinstance(row.item, Gap) else row.item.uuid
        below = children.pop(named, []) if named else []
        pending += [Row(row.depth + 1, child) for child in reversed(below)]
    return rows
