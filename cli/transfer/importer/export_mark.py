"""The mark in which a cluster records how far an export is imported (rule 136)."""

import asyncio
from contextlib import suppress
from hashlib import blake2b
from typing import NamedTuple

from allsource.client import Client, Mark, MarkRefused
from allsource.storage.model.history import restores_of
from allsource.storage.model.partition import partition_of
from allsource.storage.model.reads.subscriptions import EventSource

_OFFSET_LIMIT = 1 << 44
"""The mark's generation is `restarts * _OFFSET_LIMIT + offset`."""


class Section(NamedTuple):
    """The end of a section: the uncompressed `size` up to there, and a hash of its last line."""

    size: int
    checksum: int

    @classmethod
    def ending(cls, size: int, line: bytes) -> Section:
        return cls(size, int.from_bytes(blake2b(line, digest_size=7).digest()))


async def _recovery_suffix(client: Client, partitions: int) -> str:
    """A suffix for the mark's name that changes with each forced recovery; empty if there was none.

    A recovery may lose imported events in one partition while the mark survives in another, so the import
    must start over. A restore needs no new name, because it rewinds the mark too.

    Both begin a new *history* of a partition's log, which the partition's *lineage* lists. A restore does
    so in every partition, so a history that only some partitions have comes from a recovery.
    """
    sources = (EventSource("partition", partition) for partition in range(partitions))
    lineages = await asyncio.gather(*map(client._feed.lineage, sources))
    histories = [{fork.history for fork in restores_of(each)} for each in lineages]
    forced = sorted(histories[0].union(*histories) - histories[0].intersection(*histories))
    return f"/{blake2b(repr(forced).encode(), digest_size=6).hexdigest()}" if forced else ""


class ExportMark:
    """The mark that records an import's progress. Its generation, which only increases, holds the restart
    count in the high bits and the byte offset in the low bits. Its position holds the checksum."""

    def __init__(self, client: Client, export: str, partitions: int, prefix: str = "") -> None:
        self._client = client
        self._name = f"{prefix}import:{export}"
        self._partition = partition_of(self._name, partitions)
        self._partitions = partitions
        self._restarts = 0
        """How often `--again` has restarted the import from the beginning."""

    async def read(self, *, again: bool) -> Section | None:
        """The last imported section; None to start from the beginning. Call it once, before `move`."""
        self._name += await _recovery_suffix(self._client, self._partitions)
        mark = await self._client.read_mark(self._partition, self._name)
        self._restarts, size = divmod(mark.generation, _OFFSET_LIMIT)
        if again:
            self._restarts += 1
        return Section(size, mark.position) if size and not again else None

    async def move(self, section: Section) -> None:
        """Record that the export is imported up to the end of this section."""
        generation = self._restarts * _OFFSET_LIMIT + section.size
        with suppress(MarkRefused):  # another import is further ahead
            await self._client.move_marks(self._partition, [Mark(self._name, section.checksum, generation)])
