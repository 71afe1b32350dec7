"""Where a member reports what it skips, waits for and retries."""

import logging
from contextvars import ContextVar

from allsource.storage.model.events import Event

_PROCESS = logging.getLogger("allsource.consumer")

LOG: ContextVar[logging.Logger] = ContextVar("LOG", default=_PROCESS)
"""The logger of the member that the current task belongs to. A node that runs a member for an HTTP worker
sets its own, because that worker must learn of the warnings."""


def named(event: Event) -> str:
    """An event as messages name it."""
    return (
        f"version {event.version} of stream {event.stream!r}"
        f" (position {event.position} of partition {event.partition})"
    )
