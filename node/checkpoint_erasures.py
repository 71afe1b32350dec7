"""Tells this node's checkpoints of later erasures, so that no restore undoes one unasked (rule 145)."""

import asyncio
from contextlib import suppress
from pathlib import Path

from allsource.cluster.protocol.requests import ReadStream, StreamPage
from allsource.node.replica.member import ServingNode
from allsource.node.requests.internal import call
from allsource.storage.files.directory import CHECKPOINTS
from allsource.storage.files.format import FORMAT
from allsource.storage.files.later_erasures import add_erasures
from allsource.storage.model.deletion.deletions import TYPES, record_of
from allsource.storage.model.errors import AllsourceError
from allsource.storage.model.partition import deletions_stream

_TYPES = (TYPES["erase"],)


class CheckpointErasures:
    """Follows the deletion records of the local replicas, while the node has checkpoints."""

    def __init__(self, data_dir: Path, partitions: int) -> None:
        self._folder = data_dir / CHECKPOINTS
        self._partitions = partitions
        self._seen: dict[int, int] = {}
        """By partition, the version of the last record that was examined."""
        self._positions: dict[int, int] = {}
        """By partition, the position of the newest erasure."""

    async def record(self, member: ServingNode) -> None:
        """Bring the checkpoints up to date. The next call repeats whatever fails."""
        if not (checkpoints := await asyncio.to_thread(self._checkpoints)):
            return
        for partition in filter(member.replica.hosts, range(self._partitions)):
            with suppress(AllsourceError):  # such as `NotFound`, without a deletion
                await self._examine(member, partition)
        for checkpoint in checkpoints:
            with suppress(OSError, AllsourceError):  # it is being removed, or the disk is full
                await asyncio.to_thread(add_erasures, checkpoint, dict(self._positions))

    def _checkpoints(self) -> list[Path]:
        return [path.parent for path in self._folder.glob(f"[!.]*/{FORMAT}")]

    async def _examine(self, member: ServingNode, partition: int) -> None:
        stream, seen, newest = (
            deletions_stream(partition, self._partitions),
            self._seen.get(partition, 0),
            0,
        )
        read = ReadStream(stream, limit=1, forward=False, local=True)
        while True:
            page = await call(member.requests.service.submit, read, StreamPage)
            newest = newest or page.current_version
            erasures = [
                record.position
                for record in page.events()
                if record.type in _TYPES and record_of(record.data, record.metadata)[1].is_notice
            ]
            if erasures:
                self._positions[partition] = max(erasures)
            if erasures or page.next_from <= seen:
                self._seen[partition] = newest
                return
            read = read._replace(from_version=page.next_from, limit=min(100, page.next_from - seen))
