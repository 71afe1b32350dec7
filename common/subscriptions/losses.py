"""Tells whether the deleted positions of a partition can have held events that a subscriber wanted.

Snapshots are a cache, so their removal is not a loss. But scavenging leaves a gap without stream names, so
the deletion records decide. A record follows the events that it deletes, and is only replaced by a later
one of the same stream. Positions from `first` on have therefore lost wanted events only if a record from
`first` on says that a wanted stream has lost some. Imports and restores write such records too.
"""

from collections.abc import Awaitable, Callable
from typing import NamedTuple

from allsource.storage.model.errors import AccessDenied, HistoryChanged, NotFound
from allsource.storage.model.events import Event
from allsource.storage.model.history import Lineage, current_history
from allsource.storage.model.reads.notices import loss_in
from allsource.storage.model.stream_names.prefixes import Prefix

type ReadRecords = Callable[[int, int, int], Awaitable[tuple[list[Event], int]]]
"""`Feed.deletion_records` of one partition: takes the version, the limit and the history."""

_FIRST_PAGE = 16
_PAGE_MAX = 1000


class _Known(NamedTuple):
    """In this history, no record up to `version` reports a loss from the position `clean_from` on."""

    history: int
    clean_from: int
    version: int = 0
    lost_at: int = 0
    """The position of a record that reports a loss, or 0."""


class Losses:
    """The losses of the streams with a prefix in one partition. It remembers how far it has read."""

    def __init__(
        self, read: ReadRecords, prefix: Prefix, is_loss: Callable[[Event, Prefix], object] = loss_in
    ) -> None:
        """`is_loss` says whether a record reports one."""
        self._read, self._is_loss = read, is_loss
        self._prefix = prefix
        self._known: _Known | None = None

    async def are_possible(self, first: int, lineage: Lineage) -> bool:
        """Whether deleted positions from `first` on, which the caller has already read, can be a loss.
        Raises `Unavailable` and `Corrupt`."""
        if any(fork.after >= first and fork.may_lack_records for fork in lineage):
            return True
        return await self.are_recorded(first, current_history(lineage))

    async def are_recorded(self, first: int, history: int) -> bool:
        """Whether a record from the position `first` on reports a loss, or cannot be read."""
        known = self._known
        if known is None or known.history != history or known.lost_at < first < known.clean_from:
            known = _Known(history, first)
        if known.lost_at < first:
            try:
                known = self._known = await self._with_new_records(known, first)
            except AccessDenied, HistoryChanged, NotFound:
                return True
        return known.lost_at >= first

    async def _with_new_records(self, known: _Known, first: int) -> _Known:
        """Read backward to the newest loss, to the position `first`, or to the records that are known."""
        start, newest, limit = 0, known.version, _FIRST_PAGE
        while True:
            records, following = await self._read(start, limit, known.history)
            if not start:  # the page may omit the newest records, if the user may not read them
                newest = max(newest, following, *[record.version for record in records])
            for record in records:
                if record.position >= first and self._is_loss(record, self._prefix):
                    return _Known(known.history, record.position + 1, newest, record.position)
            if following <= known.version or (records and records[-1].position < first):
                known = _Known(known.history, first, newest)
                if not start:
                    return known
                following = 0  # between two pages, a new record may have replaced one that was still unread
            start, limit = following, min(4 * limit, _PAGE_MAX)
