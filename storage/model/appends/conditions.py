"""The condition and the checks of an append: expectations about events that it does not write.

A *check* is an expected version of another stream. A *condition* fails if an event under the append's tag
matches its query (`matching`) and has a number above `after`. `decision.decide` applies both.

The search for a matching event is done in steps of bounded work, so that a condition far behind the tag's
end does not stop a node. A step that ends early is not a conflict: it reports its progress (`Unfinished`),
and the caller decides the append again from there. That is equivalent to one long search, because an event
that does not match never starts to. Only the last step, which reaches the tag's end, accepts the append.
"""

from __future__ import annotations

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
    """No event up to the tag number `checked_to` matches, and later ones were not examined. The caller may
    rely on that once all entries that the log has now are committed and durable."""

    checked_to: int


def check_condition(condition: Condition, streams: Sequence[str]) -> None:
    """Raise `InvalidRequest` unless an untrusted condition is valid for an append to these streams."""
    tags = set(map(tag_of, streams))
    if len(tags) != 1 or "" in tags:  # "" is the tag of a stream without one
        raise InvalidRequest(
            "fail_if concerns the events of one {tag}, so the append must write events, and all its streams"
            " must have the same {tag}"
        )
    for item in condition.query:
        for label in item.labels:
            check_label(label)
        for event_type in item.types:
            check_event_type(event_type)
