"""The marks in which an import records a version of a stream for later imports. An example of each kind:

- `kept`: the input deletes versions 1 to 5, but `--behind` keeps 1 to 3, which are the destination's own
  events. The mark is 3, so that a later import without `--behind` does not delete them as copies.
- `spared`: the input deletes the stream at version 5, but `--undelete` skips that deletion. The mark is 5.
- `erased`: an imported erasure has not found all its events, and versions 1 to 3 are deleted here. They may
  be the missing events. The mark is 3, so that `--undelete` knows that their data may be erased.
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
