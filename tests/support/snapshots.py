"""An aggregate with snapshots for the tests of typed events."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from hashlib import sha256

from allsource.client import NewEvent
from allsource.storage.model.stream_names.snapshots import SNAPSHOT, stream_of_snapshots
from allsource.typed import Typed
from tests.typed.orders import OrderEvent, OrderPaid


@dataclass(frozen=True)
class Sum:
    paid: int = 0

    def after(self, event: OrderEvent) -> Sum:
        return replace(self, paid=self.paid + event.amount) if isinstance(event, OrderPaid) else self


def snapshots_of(stream: str) -> dict[str, NewEvent]:
    """By stream, a snapshot of an intact `stream` under each kind of name that a release has used."""
    names = [stream_of_snapshots(stream, "State", is_scoped=each) for each in (False, True)]
    digest = sha256(stream.encode()).hexdigest()
    names += [f"snapshots-{digest}", names[1][:-24] + digest[:24]]
    snapshots = {name: NewEvent.json(SNAPSHOT, "state", {"stream": stream, "version": 1}) for name in names}
    if "}/" in stream:
        of_library = NewEvent.json("bank:Account.Snapshot", "state", {"originator_version": 1})
        snapshots[stream.replace("}/", "/snapshots}/")] = of_library
    return snapshots


@contextmanager
def counting(events: Typed[OrderEvent]) -> Iterator[list[int]]:
    """Collects the amounts of the events that are decoded within the block."""
    seen: list[int] = []
    original = events.types.to_value

    def to_value(event: NewEvent) -> OrderEvent:
        value = original(event)
        assert isinstance(value, OrderPaid)
        seen.append(value.amount)
        return value

    events.types.to_value = to_value  # type: ignore[assignment,method-assign]
    try:
        yield seen
    finally:
        del events.types.to_value
