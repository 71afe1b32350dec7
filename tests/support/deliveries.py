"""A handler of timers on an embedded store, to which a test delivers events in batches of its choice."""

from contextlib import nullcontext, suppress
from datetime import timedelta
from itertools import count, pairwise, product
from uuid import UUID, uuid4, uuid5

from allsource.common.appending.causes import HandlerCall
from allsource.common.appending.outputs import batch_handler
from allsource.storage.model.appends.append import AppendRequest, append_part
from allsource.storage.model.errors import InvalidRequest, TimerFired
from allsource.storage.model.events import Event, NewEvent
from allsource.storage.model.timers import Firing, Timer

OPEN, CLOSE, NOTE = "OCN"
STREAMS = count()


class Crash(Exception):
    pass


class Handler:
    """`outputs` are the types of events for which it appends one. With `nets`, it makes one append for a
    batch, with the last change of the timer."""

    def __init__(self, store, outputs, nets=False, *, is_batch=True, has_stable_ids=True):
        self.store, self.outputs, self.nets = store, outputs, nets
        self.is_batch, self.has_stable_ids = is_batch, has_stable_ids
        self.stream = f"order-{next(STREAMS)}"
        self.appends_left = -1
        self.too_late = set()
        self.group, self.partition, self.is_in_order = "g", 0, True
        self.positions, self.is_parked = {}, False

    def where(self):
        """The partition. None stands for an ordered group, which passes its positions."""
        return (
            [self.positions.get(each, 0) for each in range(3)] if self.partition is None else self.partition
        )

    async def deliver(self, batches):
        for events in batches:
            marker = batch_handler() if self.is_batch else nullcontext()
            call = HandlerCall(self.group, self.where(), events, self.is_in_order, self.is_parked)
            with marker, call, suppress(InvalidRequest):
                for some in [events] if self.nets else [[each] for each in events]:
                    await self.handle(some)
                self.positions.update({each.partition: each.position for each in events})
                continue
            assert call.must_divide
            assert len(events) > 1
            await self.deliver([[each] for each in events])

    async def handle(self, events):
        outputs = [self.event_for(each, "Out") for each in events if each.type in self.outputs]
        changes = {}
        for each in events:
            if each.type == OPEN:
                changes = {"timers": [Timer("t", timedelta(1), self.event_for(each, "Due"))]}
            elif each.type == CLOSE:
                changes, closing = {"cancel_timers": ["t"]}, each.position
        if outputs or changes:
            if not self.appends_left:
                raise Crash
            self.appends_left -= 1
            try:
                await self.store.append(self.stream, outputs, **changes)
            except TimerFired:
                self.too_late.add(closing)

    def event_for(self, event, type_):
        id_ = uuid5(event.uuid, self.stream + type_) if self.has_stable_ids else uuid4()
        return NewEvent.json(type_, event.version, id=id_)

    async def pending(self):
        return [int(each.event.data) for each in await self.store.timers(self.stream)]

    async def fire(self):
        """Fire the pending timer now. Returns its number."""
        for each in await self.store.timers(self.stream):
            request = AppendRequest((append_part(self.stream, [each.event], "any"),), firing=Firing())
            await self.store._engine.append(request)
            return int(each.event.data)
        return None


def events_of(types):
    return [
        Event("in", at, 0, at, 1000, UUID(int=at).bytes, type_, b"", b"", 0)
        for at, type_ in enumerate(types, 1)
    ]


def cuts_of(events):
    """Every way to divide them into batches."""
    for is_cut in product((False, True), repeat=len(events) - 1):
        ends = [0, *(at for at, cut in enumerate(is_cut, 1) if cut), len(events)]
        yield [events[first:end] for first, end in pairwise(ends)]


def describe(*deliveries):
    return [" ".join("".join(each.type for each in batch) for batch in batches) for batches in deliveries]
