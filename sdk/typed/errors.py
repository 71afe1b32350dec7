"""The errors of typed reads. `storage.model.errors` has the rest of the hierarchy."""

from __future__ import annotations

from allsource.storage.model.errors import Rejected
from allsource.storage.model.events import Event, NewEvent


class UnreadableEvent(Rejected):
    """This program cannot decode an event: its type is unknown, its version is newer, or its data does not
    fit the class. `event` is the stored event."""

    code = "unreadable_event"

    def __init__(self, event: Event | NewEvent, why: str) -> None:
        super().__init__(f"{_name(event)}: {why}", type=event.type)
        self.event = event


class ErasedEvent(UnreadableEvent):
    """The event's data was erased, and no function is registered with `EventTypes.erased`."""

    code = "erased_event"

    def __init__(self, event: Event) -> None:
        super().__init__(event, "its data was erased; register a value for such events with @types.erased")


def _name(event: Event | NewEvent) -> str:
    if isinstance(event, Event):
        return f"event {event.version} of stream {event.stream!r} ({event.type})"
    return f"event {event.type}"
