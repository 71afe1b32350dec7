"""Caches the ids that streams hold, so that an import finds its events there in any order.

`--undelete` stores a deleted event as a *copy* with a new id, because the old id would count as a retry.
The new id begins with the `copy_key`, a hash of the original id, by which a later import finds the copy.
"""

from collections.abc import Sequence
from typing import NamedTuple

from allsource.cli.transfer.destination import Destination, Head
from allsource.cli.transfer.export_format.lines import Stored
from allsource.cli.transfer.inputs.events import content_digest
from allsource.cli.transfer.stream_state.deleted_copies import COPY_KEY_BYTES
from allsource.cli.transfer.stream_state.deletions import copy_key
from allsource.client import Event, NewEvent
from allsource.storage.model.deletion.deletions import DeletionState
from allsource.storage.model.recent import Recent

IDS_MAX = 1_000_000
"""About how many ids of stored events are cached. An evicted stream is read again."""


class Content(NamedTuple):
    """What a stream holds."""

    version: int
    ids: dict[bytes, int | None]
    """Maps each event's id to the digest of its content. For `has_copy`, the id's first `COPY_KEY_BYTES`
    are a key too, with the value None."""

    def has_original(self, incoming: Stored, *, may_be_reused: bool) -> bool:
        """Whether the stream has this event under its own id. With `may_be_reused`, another event may have
        taken the id after a deletion, so the content must match too."""
        return incoming.event.id in self.ids and not (may_be_reused and self.has_other_content(incoming))

    def has_other_content(self, incoming: Stored) -> bool:
        """Whether the stream has an event with this id but other content. Erased events never differ."""
        stored, given = self.ids.get(incoming.event.id), _digest(incoming.event, incoming.labels)
        return stored is not None and given is not None and stored != given

    def has_copy(self, incoming: Stored) -> bool:
        return copy_key(incoming.stream, incoming.event.id) in self.ids


class StreamContents:
    """The cache. It reads only a stream's new events again, so that it can keep up with a busy writer."""

    def __init__(self, destination: Destination) -> None:
        self._destination = destination
        self._cache: Recent[str, Content] = Recent(IDS_MAX, lambda content: len(content.ids) + 1)
        self._outdated: set[str] = set()

    def expect_new_events(self, streams: Sequence[str]) -> None:
        self._outdated.update(stream for stream in streams if self._cache[stream] is not None)

    def drop(self, streams: list[str]) -> None:
        self._cache.drop(streams)

    def cached(self, stream: str) -> Content | None:
        return None if stream in self._outdated else self._cache[stream]

    async def read(self, stream: str) -> Content:
        known = self._cache[stream]
        if known is not None and stream not in self._outdated:
            return known
        self._outdated.discard(stream)
        self._cache.drop([stream])
        head = await self._destination.head(stream) or Head(version=0, first_version=1)
        if known is None or known.version > head.version:
            known = Content(version=0, ids={})
        ids = known.ids
        first_unread = max(known.version + 1, head.first_version)
        async for event in self._destination.events(stream, first_unread, head.version):
            ids[event.id] = _digest(event, event.labels)
            ids[event.id[:COPY_KEY_BYTES]] = None
        content = Content(head.version, ids)
        self._cache.put(stream, content)
        return content


def copy_of(incoming: Stored, state: DeletionState) -> Stored:
    # The id ends in the stream's first version, so that it differs from that of an earlier, deleted copy.
    generation = (state.first_version % (1 << 48)).to_bytes(16 - COPY_KEY_BYTES)
    return incoming._replace(copy_id=copy_key(incoming.stream, incoming.event.id) + generation)


def is_copy(event: Event, incoming: Stored) -> bool:
    """Whether `event` is an undeleted copy of `incoming`."""
    # A copy's id is a UUID of version 8.
    return event.id[6] >> 4 == 8 and event.id.startswith(copy_key(event.stream, incoming.event.id))


def _digest(event: Event | NewEvent, labels: Sequence[str]) -> int | None:
    """A hash of the event's content; None if it has no data, and so may be erased."""
    return content_digest(event, labels) if event.data else None
