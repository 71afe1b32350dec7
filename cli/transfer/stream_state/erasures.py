"""What a cluster knows of the erasures that may concern a stream's deleted events.

An erasure does not reach the events that are deleted already, so `--undelete` could bring their data back.
"""

from __future__ import annotations

from contextlib import suppress

from allsource.cli.transfer.destination import Destination
from allsource.cli.transfer.stream_state.deletions import stream_mark
from allsource.client import AccessDenied
from allsource.storage.model.deletion.deletions import LABEL_ERASURE_MARK
from allsource.storage.model.partition import partition_of


class Erasures:
    def __init__(self, destination: Destination) -> None:
        self._destination = destination
        self._imported: dict[str, bool] = {}
        self._missed: dict[int, dict[str, int]] = {}
        self._recorded: dict[int, set[str]] = {}

    async def may_concern(self, stream: str) -> bool:
        """Whether any erasure can concern the stream, whatever its versions."""
        with suppress(AccessDenied):
            if (partition := partition_of(stream, self._destination.partitions)) not in self._recorded:
                records = (await self._destination.records(partition)).records
                self._recorded[partition] = {
                    each.stream for each in records if each.state.erased or each.erased_deleted
                }
            is_recorded = stream in self._recorded[partition]
            return bool(is_recorded or await self._last_by_label_us() or await self.is_imported(stream))
        return True

    async def is_imported(self, stream: str) -> bool:
        """Whether an import has applied an erasure that may concern the stream's deleted events."""
        if stream not in self._imported:
            self._imported[stream] = bool((await stream_mark(self._destination, "erased", stream)).position)
        return self._imported[stream]

    async def missed_by_label(self, stream: str) -> int:
        """At most how many events the stream had lost at the last erasure by label."""
        if (partition := partition_of(stream, self._destination.partitions)) not in self._missed:
            self._missed[partition] = {}
            with suppress(AccessDenied):  # the report warns of undeleted labels
                if erased_us := await self._last_by_label_us():
                    until_us = max(erased_us, await self._destination.window_start_us())
                    self._missed[partition] = await self._destination.lost_until(partition, until_us)
        return self._missed[partition].get(stream, 0)

    async def _last_by_label_us(self) -> int:
        return (await self._destination.mark(0, LABEL_ERASURE_MARK)).position
