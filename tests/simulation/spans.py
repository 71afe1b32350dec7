"""Checks what subscribers received: every committed event of their source, in order, exactly once,
unless it was deleted and they were told so.
"""

from collections.abc import Iterator
from itertools import zip_longest

from tests.simulation.disk import EVENT_TYPE
from tests.simulation.evidence import Evidence, name_of_tag
from tests.simulation.history import Followed


def spans(evidence: Evidence) -> list[str]:
    """Checker 6: the range that a subscriber covered is in the log, and its matching events were delivered
    or counted as deleted."""
    complaints = []
    for followed in evidence.history.followed:
        ids = _source(evidence, followed)[: followed.next - 1]
        wanted = dict(_wanted(evidence, followed, ids))
        removable, received = evidence.ledgers[followed.source.partition].removable, dict(followed.events)
        for skipped in followed.skipped:
            absent = [
                number
                for number, event_id in enumerate(ids[skipped.first - 1 : skipped.next - 1], skipped.first)
                if number not in received
                and evidence.was_requested(removable.get(evidence.key_of(event_id)), skipped.at_us)
            ]
            missed = [wanted.pop(number) for number in absent if number in wanted]
            if not len(missed) <= skipped.deleted <= len(absent):
                complaints.append(f"{followed} was told {skipped}, where {absent} were deleted")
        for told, there in zip_longest(followed.events, wanted.items()):
            if told != there:
                complaints.append(f"{followed} was told {_shown(told)} where the log has {_shown(there)}")
                break
    return complaints


def _source(evidence: Evidence, followed: Followed) -> list[bytes]:
    source = followed.source
    if source.kind == "partition":
        return evidence.partitions[source.partition]
    return evidence.streams.get(source.name if source.kind == "stream" else name_of_tag(source.name), [])


def _wanted(evidence: Evidence, followed: Followed, ids: list[bytes]) -> Iterator[tuple[int, bytes]]:
    """The events that match a subscriber's selection, by number and id."""
    selection = followed.selection
    for number, event_id in enumerate(ids, 1):
        of_stream = evidence.stored[event_id][0].stream.startswith(selection.prefix)
        if of_stream and EVENT_TYPE in (selection.types or EVENT_TYPE):
            yield number, event_id


def _shown(event: tuple[int, bytes] | None) -> str:
    return "nothing" if event is None else f"event {event[0]}, {event[1].hex()}"
