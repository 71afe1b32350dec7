"""Tells a new setting of a timer from a retry, when a program uses one `NewEvent` for many `Timer`s.

A store recognizes the retry of an append without events by the ids of its timers' events. A program that
keeps one event in a constant sends the same request for each new setting, and only its own process can
tell the two apart. So once an append has returned, a new `Timer` around the same `NewEvent` object is sent
with a new id. These remain retries:

- the same `Timer` object;
- any `Timer` after a call that has not returned a result, for the same stream;
- an event with an id that the caller has derived, or a copy of an event, because those outlast a process;
- the appends of a handler, whose redelivery follows a call that has returned.

The memory is bounded, and shared by all stores of the process. A forgotten event is sent with its own id.
"""

from collections.abc import Sequence
from typing import NamedTuple

from allsource.common.appending.causes import Send
from allsource.common.appending.outputs import is_output
from allsource.storage.model.answers import AppendResult
from allsource.storage.model.appends.append import AppendRequest
from allsource.storage.model.chunks import pack_chunks
from allsource.storage.model.events import NewEvent, new_event_id
from allsource.storage.model.recent import Recent
from allsource.storage.model.timers import SetTimer, Timer

_BYTES_MAX = 4 << 20
"""The memory for one generation of a cache."""
_ITEM_BYTES = 500
"""The approximate memory of an item without its event's data and metadata."""
_GENERATED_VERSION = 7
"""The UUID version of `new_event_id`."""

_Setting = tuple[bytes, str, int, bool]
"""The id of a timer's event, its name, and its time or delay."""


class _Sent(NamedTuple):
    timer: Timer
    """It keeps the object alive, so that no other one gets its `id`."""
    event_id: bytes


def _size_of(timer: Timer) -> int:
    return _ITEM_BYTES + len(timer.event.data) + len(timer.event.metadata)


_sent: Recent[int, _Sent] = Recent(_BYTES_MAX, lambda sent: _size_of(sent.timer))
"""By the `id` of a `Timer` object."""
_answered: Recent[_Setting, Timer] = Recent(_BYTES_MAX, _size_of)
"""The first timer with this setting whose append has returned."""
_unanswered: Recent[tuple[str, _Setting], bytes] = Recent(_BYTES_MAX // _ITEM_BYTES)
"""By stream and setting, the id that a call without a result has sent."""


async def append_timers(request: AppendRequest, given: Sequence[Timer], send: Send) -> AppendResult:
    """Send an append whose `timers` were made from the `given` objects."""
    if request.parts or request.marks or is_output(request):  # something else identifies it
        return await send(request)
    timers: list[SetTimer] = []
    calls: dict[tuple[str, _Setting], Timer] = {}
    for packed, timer in zip(request.timers, given, strict=True):
        event_id = (event := timer.event).id
        if event_id[6] >> 4 == _GENERATED_VERSION:
            call = packed.stream, (event.id, packed.name, packed.due_us, packed.is_delay)
            event_id, calls[call] = _id_for(timer, *call), timer
            _unanswered.put(call, event_id)
        timers.append(packed if event_id == event.id else _with_id(packed, event, event_id))
    result = await send(request._replace(timers=tuple(timers)))
    _unanswered.drop(calls)
    for (_, setting), timer in calls.items():
        if _answered[setting] is None:
            _answered.put(setting, timer)
    return result


def _id_for(timer: Timer, stream: str, setting: _Setting) -> bytes:
    if (sent := _sent[id(timer)]) is not None:
        return sent.event_id
    if (event_id := _unanswered[stream, setting]) is None:
        first = _answered[setting]
        is_reused = first is not None and first is not timer and first.event is timer.event
        event_id = new_event_id() if is_reused else timer.event.id
    _sent.put(id(timer), _Sent(timer, event_id))
    return event_id


def _with_id(timer: SetTimer, event: NewEvent, event_id: bytes) -> SetTimer:
    return timer._replace(chunks=pack_chunks([event._replace(id=event_id)], compress=False))
