"""The marks in which an import records a version of a stream for later imports. There are three kinds:

- `kept`: the last event of the stream's own that `--behind` has kept at a version which the input deletes.
  An import without `--behind` must not take that event for an imported one.
- `spared`: the version at which the input deletes the stream, if `--undelete` has skipped that deletion.
- `erased`: the last deleted version that an imported erasure may cover.
"""

from __future__ import annotations

from contextlib import suppress
from hashlib import blake2b
from typing import Literal

from allsource.cli.transfer.destination import Destination
from allsource.cli.transfer.stream_state.deletions import Removal
from allsource.client import AccessDenied, InvalidRequest, Mark
from allsource.storage.model.partition import partition_of

_MarkKind = Literal["kept", "spared", "erased"]


async def stream_mark(destination: Destination, kind: _MarkKind, stream: str) -> Mark:
    """Read a mark. Its `position` is the recorded version; 0 if there is none, or access is denied."""
    name = f"import:{kind}/{blake2b(stream.encode(), digest_size=12).hexdigest()}"
    with suppress(AccessDenied):
        return await destination.mark(partition_of(stream, destination.partitions), name)
    return Mark(name, position=0, generation=0)


async def advance_mark(destination: Destination, kind: _MarkKind, removal: Removal, version: int) -> bool:
    """Raise the mark of the removal's stream to this version. Returns False if the cluster rejects that."""
    mark = await stream_mark(destination, kind, removal.stream)
    if mark.position < version:
        partition = partition_of(removal.stream, destination.partitions)
        moved = Mark(mark.name, version, mark.generation + 1)
        try:
            await destination.move_marks(partition, (moved,), keep_times=bool(removal.timestamp_us))
        except (AccessDenied, InvalidRequest):
            return False
    return True
