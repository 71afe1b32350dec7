"""Validates an append's condition (`fail_if`), and defines the results of the search for a conflict.

Suppose that a writer has read a tag's events up to number 40, and books a seat unless a later event has
booked it. The condition has a query for such events, and `after=40`. `decision.decide` searches for them.

If the tag has many later events, one long search would block the node. So it runs in bounded steps. A step
that ends early returns `Unfinished`, and the caller decides the append again from there. That is safe,
because an event that does not match never starts to. Only a step that reaches the tag's end can accept.
"""

from collections.abc import Sequence
from typing import NamedTuple

from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import check_event_type
from allsource.storage.model.labels import Condition, check_label
from allsource.storage.model.partition import tag_of


class Matched(NamedTuple):
    """The first matching event has this tag number, and is in the entry at `index`."""

    number: int
    index: int  # type: ignore[assignment]  # a field, not tuple.index


class Unfinished(NamedTuple):
    """No event up to the tag number `checked_to` matches, and later ones were not examined. Continue only
    once the log's current entries are committed and durable: until then, a new leader can replace them."""

    checked_to: int


def check_condition(condition: Condition, streams: Sequence[str]) -> None:
    """Raise `InvalidRequest` unless an untrusted condition is valid for an append to these streams."""
    tags = set(map(tag_of, streams))
    if len(tags) != 1 or "" in tags:  # "" is the tag of a stream without one
        raise InvalidRequest(
            "fail_if concerns the events of one {tag}, so the append must write events or timers, and all"
            " its streams must have the same {tag}"
        )
    for item in condition.query:
        for label in item.labels:
            check_label(label)
        for event_type in item.types:
            check_event_type(event_type)
