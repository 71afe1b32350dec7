"""Builds stored events for tests, with any supported version of the library."""

from typing import Any

from eventsourcing.persistence import StoredEvent, Tracking


def stored(
    originator_id: Any, version: int, topic: str = "Tested", state: bytes = b"{}", **more: Any
) -> StoredEvent:
    return StoredEvent(
        originator_id=originator_id, originator_version=version, topic=topic, state=state, **more
    )


def tracking(source: str, position: int) -> Tracking:
    return Tracking(source, position)
