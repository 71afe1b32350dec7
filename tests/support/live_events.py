"""Counts the `Event` objects that a process holds."""

import gc

from allsource.storage.model.events import Event


def live_events(type_: str) -> int:
    """The garbage collector does not track the events that the C extension creates, only their holders."""
    held = gc.get_referents(*gc.get_objects())
    return len({id(each) for each in held if isinstance(each, Event) and each.type == type_})
