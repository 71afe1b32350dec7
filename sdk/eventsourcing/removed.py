"""Reports deleted and erased events to the readers of an application's sequence.

The library has no notification for a removed event, and an error would stop a follower for good. So readers
pass over such events, and the log says so.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

from allsource.storage.model.events import Event

_log = logging.getLogger("allsource.eventsourcing")


def deliverable(tag: str, first: int, last: int, found: Sequence[Event], deleted: int) -> list[Event]:
    """The events of the numbers `first` to `last` that are not erased. Logs what the reader misses."""
    kept = [event for event in found if not event.erased]
    if deleted or len(kept) < len(found):
        _log.warning(
            "a reader of %s skips %d deleted and %d erased events among the notifications %d to %d",
            tag,
            deleted,
            len(found) - len(kept),
            first,
            last,
        )
    return kept
