"""Unvalidated events, as a third-party client might send them."""

from allsource.storage.model.events import EventWithOwnId, NewEvent, new_event_id


def foreign_event(
    type: str = "T",
    data: bytes = b"null",
    metadata: bytes = b"",
    encoding: int = 0,
    id: bytes | None = None,
) -> NewEvent:
    """An event that bypasses the validation in `NewEvent`."""
    kind = NewEvent if id is None else EventWithOwnId
    return tuple.__new__(kind, (id or new_event_id(), type, data, metadata, encoding))


def in_one_part(events: list[NewEvent]) -> list[NewEvent]:
    """The events as if their ids were generated, so that the store checks only the first."""
    return [tuple.__new__(NewEvent, event) for event in events]
