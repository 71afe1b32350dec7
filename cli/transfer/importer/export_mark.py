"""The mark in which a cluster records how far an export is imported (`importing`)."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from hashlib import blake2b
from typing import NamedTuple

from allsource.client import Client, Mark, MarkRefused
from allsource.storage.model.history import continuations_of
from allsource.storage.model.partition import partition_of
from allsource.storage.model.reads.subscriptions import EventSource

_SIZES = 1 << 44


class Section(NamedTuple):
    """The end of a section."""

    size: int
    """Its offset in the uncompressed text."""
    check: int
    """A checksum of its last line."""

    @classmethod
    def ending(cls, size: int, line: bytes) -> Section:
        return cls(size, int.from_bytes(blake2b(line, digest_size=7).digest()))


async def _recoveries(client: Client, partitions: int) -> str:
    """A digest of the forced recoveries, or empty. Each may have lost events that a mark in another
    partition covers. A restore gives all partitions one history, and takes the mark back too."""
    sources = (EventSource("partition", partition) for partition in range(partitions))
    lineages = await asyncio.gather(*map(client._feed.lineage, sources))
    histories = [{fork.history for fork in continuations_of(each)} for each in lineages]
    forced = sorted(histories[0].union(*histories) - histories[0].intersection(*histories))
    return f"/{blake2b(repr(forced).encode(), digest_size=6).hexdigest()}" if forced else ""


class ExportMark:
    """The mark that records an import's progress. Its generation, which only increases, holds the restart
    count in the high bits and the byte offset in the low bits. Its position holds the checksum."""

    def __init__(self, client: Client, export: str, partitions: int) -> None:
        self._client = client
        self._name = f"import:{export}"
        self._partition = partition_of(self._name, partitions)
        self._partitions = partitions
        self._times = 0

    async def read(self, *, again: bool) -> Section | None:
        """The last imported section; None to start from the beginning. Call it once, before `move`."""
        self._name += await _recoveries(self._client, self._partitions)
        mark = await self._client.read_mark(self._partition, self._name)
        self._times, size = divmod(mark.generation, _SIZES)
        if again:
            self._times += 1
        return Section(size, mark.position) if size and not again else None

    async def move(self, section: Section) -> None:
        generation = self._times * _SIZES + section.size
        with suppress(MarkRefused):  # another import is further ahead
            await self._client.move_marks(self._partition, [Mark(self._name, section.check, generation)])
