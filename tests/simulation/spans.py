"""Checks what subscribers received: every committed event of their track, in order, exactly once."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import zip_longest

from tests.simulation.disk import EVENT_TYPE
from tests.simulation.evidence import Evidence, name_of_tag
from tests.simulation.history import Followed


def spans(evidence: Evidence) -> list[str]:
    """Checker 6: the range that a subscriber covered is in the log, and its matching events were
    delivered."""
    complaints = []
    for followed in evidence.history.followed:
        for told, there in zip_longest(followed.events, _wanted(evidence, followed)):
            if told != there:
                complaints.append(f"{followed} was told {_shown(told)} where the log has {_shown(there)}")
                break
    return complaints


def _wanted(evidence: Evidence, followed: Followed) -> Iterator[tuple[int, bytes]]:
    """The events that a subscriber should have been given so far, by number and id."""
    track, selection = followed.track, followed.selection
    if track.kind == "partition":
        ids = evidence.partitions[track.partition]
    else:
        ids = evidence.streams.get(track.name if track.kind == "stream" else name_of_tag(track.name), [])
    for number, event_id in enumerate(ids[: followed.next - 1], 1):
        of_stream = evidence.stored[event_id][0].stream.startswith(selection.prefix)
        if of_stream and EVENT_TYPE in (selection.types or EVENT_TYPE):
            yield number, event_id


def _shown(event: tuple[int, bytes] | None) -> str:
    return "nothing" if event is None else f"event {event[0]}, {event[1].hex()}"
