"""Keeps notices and erased events from a read model's handler that has not asked for notices."""

from collections.abc import Awaitable, Callable
from typing import Any

from allsource.client.consuming.options import Options
from allsource.client.consuming.results import as_async
from allsource.client.errors import Park
from allsource.storage.model.deletion.stored_errors import UNHANDLED_ERASURE
from allsource.storage.model.events import Event
from allsource.storage.model.reads.notices import Notice, is_record

Handler = Callable[[Any, Any], Awaitable[object]]


def routing_notices(handler: Handler, options: Options) -> Handler:
    """What the member calls in place of the handler. Without `on_erased`, it raises `Park` at a notice."""
    handler = as_async(handler)
    declared = options.on_erased
    on_erased = as_async(declared, "on_erased") if callable(declared) else declared

    def route(given: Event | list[Event], second: object) -> Awaitable[object]:
        events = given if isinstance(given, list) else [given]
        notice = next(map(Notice.of, filter(is_record, events)), None)
        if notice is None:  # only a replay brings an erased event, and it has a single event
            return _nothing() if events[0].erased else handler(given, second)
        if on_erased is None:
            raise Park(UNHANDLED_ERASURE)
        # Only a replay brings a notice that needs no call, and it has a single event.
        is_wanted = notice.operation == "erase"
        return on_erased(notice, second) if callable(on_erased) and is_wanted else _nothing()

    return route if options.routes_notices else handler


async def _nothing() -> None:
    pass
