"""Warns of the arguments that have no effect in a call. Released programs pass them, so none is refused."""

from __future__ import annotations

import logging
from typing import Any, Literal
from weakref import WeakKeyDictionary

from allsource.typed.registry import EventTypes

Argument = Literal["key", "fingerprint", "metadata"]

_REASONS: dict[Argument, str] = {
    "key": "a key is stored with an event, and the decision only changes timers. A repeated request changes"
    " them again. Add an event to the decision",
    "fingerprint": "the command has no key, so a repeated request acts again. Pass both, or neither",
    "metadata": "the append has no events. For the event of a timer, give the metadata to types.to_event",
}
_warned: WeakKeyDictionary[EventTypes[Any], set[Argument]] = WeakKeyDictionary()
_log = logging.getLogger("allsource.typed")


def warn_ignored(types: EventTypes[Any], argument: Argument, stream: str) -> None:
    """Warn once for each registry and argument."""
    if argument not in (warned := _warned.setdefault(types, set())):
        warned.add(argument)
        _log.warning("%s is ignored in a call on stream %r: %s", argument, stream, _REASONS[argument])
