"""What `move --dry-run` predicts: how long the copy takes, and what would make it fail.

The estimate extrapolates from a few seconds of a real export. This process is the bottleneck of both the
export and the import, so the sample reflects this machine and the size of the events.
"""

import asyncio
import shutil
import time
from contextlib import suppress
from tempfile import TemporaryFile, gettempdir
from typing import NamedTuple

from allsource.cli.standalone import Standalone
from allsource.cli.targets import Target
from allsource.cli.transfer.exporter.export import Export
from allsource.client.client import for_export
from allsource.storage.model.printable import pluralize
from allsource.storage.model.reads.subscriptions import Selection

SAMPLE_S = 5.0
_MOVE_PER_EXPORT = 7
"""The duration of a move, as a multiple of the duration of its export."""
_EXPORTS_ON_DISK = 3
"""The temporary disk space of a move, as a multiple of the export's size."""


class Preview(NamedTuple):
    """A sentence about the duration, and the reasons why the copy would fail."""

    estimate: str
    obstacles: list[str]


async def preview_copy(source: Target, store: Standalone, event_bytes_max: int) -> Preview:
    """Predict the copy of a store to a cluster that accepts events of up to `event_bytes_max`."""
    events, too_large, is_owner = await store.survey(event_bytes_max)
    export_s, export_bytes = await _extrapolate_export(source, events)
    pause_s, disk_bytes = _MOVE_PER_EXPORT * export_s, _EXPORTS_ON_DISK * export_bytes
    pause = f"{pause_s / 60:,.0f} min" if pause_s >= 120 else f"{max(1, pause_s):.0f} s"
    obstacles = []
    if too_large:
        obstacles.append(
            f"the stream {too_large!r} has an event above the cluster's limit of {event_bytes_max:,} bytes:"
            " raise the limit, or delete the event and scavenge"
        )
    if not is_owner:
        obstacles.append("this role does not own the store: run the move as its owner")
    if shutil.disk_usage(gettempdir()).free < disk_bytes:
        size = f"{disk_bytes / 2**20:,.0f} MiB"
        obstacles.append(f"the copy needs about {size} in {gettempdir()}: set TMPDIR to a larger disk")
    return Preview(
        f"copying {pluralize(events, 'event')} would stop the writes for roughly {pause}."
        " Many timers or a slow cluster add to that",
        obstacles,
    )


async def _extrapolate_export(source: Target, events: int) -> tuple[float, float]:
    """Export for about `SAMPLE_S`, and estimate the seconds and bytes for all `events`."""
    export = Export(Selection(), "beginning", {})
    async with for_export(source.connect()) as client:
        with TemporaryFile() as file:
            began, writing = time.monotonic(), asyncio.create_task(export.write_to(client, file))
            try:
                # Wait once, and again only while no event is exported, because `scale` needs one.
                while not (writing.done() or export.progress.events):
                    await asyncio.wait([writing], timeout=SAMPLE_S)
                scale = 1 if writing.done() else events / export.progress.events
                return scale * (time.monotonic() - began), scale * file.tell()
            finally:
                export.progress.end()
                writing.cancel()
                with suppress(asyncio.CancelledError):
                    await writing
