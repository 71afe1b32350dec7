"""Changes a consumer group once for all copies of a request (see `idempotency`).

A skip or a replay depends on the group's state, so its receipt has the response. The receipt is the event
with which a skip notifies the members anyway: it repeats whether the group is paused. The receipt of a
discard is its link.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress

from allsource.common.groups.group_control import GroupControl
from allsource.node.http.groups.store import ServiceStore
from allsource.node.http.idempotency import RECEIPT, stored_event
from allsource.node.http.identity import Identity
from allsource.node.requests.internal import SubmitSystem
from allsource.storage.groups.group_records import DiscardedEvent, discarded_event, newest_type
from allsource.storage.model.errors import EventIdConflict, WrongExpectedVersion
from allsource.storage.model.events import NewEvent
from allsource.storage.model.partition import SYSTEM_PREFIX, partition_of
from allsource.storage.model.stream_names.groups import (
    PAUSED,
    REPLAYED,
    RESUMED,
    group_exists,
    stream_of_group,
)


class KeyedControl(GroupControl):
    """A group, as one request with a key changes it."""

    def __init__(self, name: str, store: ServiceStore, identity: Identity, submit: SubmitSystem) -> None:
        super().__init__(name, store, store, store.beat, store.count_lag)
        self._identity, self._submit = identity, submit

    def _event_id(self, purpose: str) -> bytes:
        return self._identity.event_id(purpose)

    async def _notify_members(self) -> None:
        """The receipt does that."""

    async def once(self, change: Callable[[], Awaitable[int]], what: str) -> int:
        """Make a change that returns a number of events, unless an earlier copy has completed it. `what`
        tells it from another change with the same key."""
        receipt_id = self._event_id(f"{RECEIPT} {what}")
        if (events := await self._receipt(receipt_id)) is not None:
            return events
        events = await change()
        while True:
            share = await self._beat(self.name)
            if not group_exists(await newest_type(self._store, self.name)):  # a receipt would revive it
                return events
            kind = PAUSED if share.paused else RESUMED
            receipt = NewEvent.json(kind, {"events": events}, id=receipt_id)
            with suppress(WrongExpectedVersion, EventIdConflict):
                await self._store.append(stream_of_group(self.name), receipt, share.version)
                return events
            if (first := await self._receipt(receipt_id)) is not None:
                return first

    async def _receipt(self, receipt_id: bytes) -> int | None:
        partition = partition_of(stream_of_group(self.name), len(self._partitions))
        event = await stored_event(self._submit, [partition], receipt_id)
        return None if event is None else int(event.json()["events"])

    async def discard(self, stream: str, version: int | None = None) -> DiscardedEvent:
        is_notice = stream.startswith(SYSTEM_PREFIX)  # its stream is not named after its partition
        partitions = self._partitions if is_notice else [partition_of(stream, len(self._partitions))]
        link = await stored_event(
            self._submit, partitions, self._event_id(f"{REPLAYED} {version} {stream}")
        )
        return (link and discarded_event(link)) or await super().discard(stream, version)
