"""Tells `import --undelete` whether a stream's deleted events may be covered by an erasure.

An erasure that finds its events by label or by id misses those that are already deleted. Undeleting them
from a file would bring back data that was meant to be erased.
"""

import asyncio
from collections.abc import Collection
from contextlib import suppress
from typing import NamedTuple

from allsource.cli.transfer.destination import Destination
from allsource.cli.transfer.stream_state.stream_marks import LAST, stream_mark
from allsource.client import AccessDenied
from allsource.cluster.protocol.requests import MarkState, ReadMark
from allsource.storage.model.deletion.deletions import LABEL_ERASURE_MARK
from allsource.storage.model.deletion.erasure_archive import BLOCK_VERSIONS
from allsource.storage.model.partition import partition_of

LabelSets = tuple[frozenset[str], ...]
"""The labels of each erasure, which covers whatever has all of them."""


class NamedErasures(NamedTuple):
    """The erasures by label that the user has named. The cluster keeps only their times."""

    label_sets: LabelSets = ()
    until_us: int = 0
    """No other erasure by label up to this time concerns the events."""

    def covering(self, labels: Collection[str]) -> list[frozenset[str]]:
        """Those that cover an event or a timer with these labels."""
        return [each for each in self.label_sets if each.issubset(labels)]


NONE_NAMED = NamedErasures()


class Erasures:
    """Reads and caches the cluster's evidence of erasures: deletion records, and marks."""

    def __init__(self, destination: Destination, named: NamedErasures = NONE_NAMED) -> None:
        self._destination, self.named = destination, named
        self._marks: dict[tuple[str, str], int] = {}
        """The positions of the `erased` marks, by stream and suffix."""
        self._deleted_counts: dict[tuple[int, int], dict[str, int]] = {}
        """By partition and time, how many events of each stream were deleted by then."""
        self._times: dict[str, int] = {}
        """The results of `last_by_label_us`."""
        self._counting = asyncio.Lock()

    async def is_imported(self, stream: str, version: int) -> bool:
        """Whether an imported erasure may concern the deleted event that had this version in the source.
        The version is 0 if it is unknown."""
        if (stream, LAST) not in self._marks:
            await asyncio.gather(self._mark(stream), self._mark(stream, LAST))  # in one round trip
        if await self._mark(stream):
            return True
        if max(version, 1) > await self._mark(stream, LAST):
            return False
        block, bit = divmod(version, BLOCK_VERSIONS)
        return not version or bool(await self._mark(stream, f"/{block}") >> bit & 1)

    async def _mark(self, stream: str, suffix: str = "") -> int:
        if (stream, suffix) not in self._marks:
            mark = await stream_mark(self._destination, "erased", stream, suffix)
            self._marks[stream, suffix] = mark.position
        return self._marks[stream, suffix]

    async def missed_by_label(self, stream: str) -> int:
        """An upper bound for how many of the stream's first events were already deleted at the last erasure
        by label that concerns it. It is 0 if the user has named that erasure."""
        with suppress(AccessDenied):  # the report still warns of undeleted events with labels
            for prefix in ("", stream):  # the first bound often saves the request for the stream
                erased_us = await self.last_by_label_us(prefix)
                if erased_us <= self.named.until_us or not (
                    count := await self._deleted_by(stream, erased_us)
                ):
                    return 0
            return count
        return 0

    async def _deleted_by(self, stream: str, erased_us: int) -> int:
        key = partition_of(stream, self._destination.partitions), erased_us
        if key not in self._deleted_counts:
            async with self._counting:
                if key not in self._deleted_counts:
                    # Scavenging may have removed the records from before the deduplication window. For an
                    # older erasure, count what was deleted when the window began.
                    until_us = max(erased_us, await self._destination.window_start_us())
                    self._deleted_counts[key] = await self._destination.lost_until(key[0], until_us)
        return self._deleted_counts[key].get(stream, 0)

    async def last_by_label_us(self, prefix: str = "") -> int:
        """The time of the last erasure by label that concerns a stream with this prefix, or 0. The user of
        a namespace sees only those within its grants (rule 158)."""
        if prefix not in self._times:
            request = ReadMark(0, LABEL_ERASURE_MARK, stream=prefix)
            self._times[prefix] = (await self._destination.fetch(request, MarkState)).position
        return self._times[prefix]
