"""What only reading by type can meet. `storage.model.errors` draws the family."""

from __future__ import annotations

from allsource.storage.model.errors import Rejected
from allsource.storage.model.events import Event, NewEvent


class UnreadableEvent(Rejected):
    """An event that this program cannot read: of an unknown type, of a version to come, or with data that
    is not what its class wants. `event` is the event as it was read."""

    code = "unreadable_event"

    def __init__(self, event: Event | NewEvent, why: str) -> None:
        super().__init__(f"{_name(event)}: {why}", type=event.type)
        self.event = event


def _name(event: Event | NewEvent) -> str:
    if isinstance(event, Event):
        return f"event {event.version} of stream {event.stream!r} ({event.type})"
    return f"event {event.type}"
