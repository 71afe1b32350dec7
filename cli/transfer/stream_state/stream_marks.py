"""The marks in which an import records a version of a stream for later imports. An example of each kind:

- `kept`: the input deletes versions 1 to 5, but `--behind` keeps 1 to 3, which are the destination's own
  events. The mark is 3, so that a later import without `--behind` does not delete them as copies.
- `spared`: the input deletes the stream at version 5, but `--undelete` skips that deletion. The mark is 5.
- `erased`: an imported erasure has not found all its events, and versions 1 to 3 are deleted here. They may
  be the missing events. The mark is 3, so that `--undelete` knows that their data may be erased.

An export can also erase and then delete a version without naming its id. Further `erased` marks record such
versions as the source numbers them: `/last` has the highest, and `/N` a bitmap of block N (rule 104).
"""

import asyncio
from contextlib import suppress

from allsource.cli.transfer.destination import Destination
from allsource.cli.transfer.stream_state.deletions import Removal
from allsource.client import AccessDenied, InvalidRequest, Mark
from allsource.storage.model.deletion.deletions import Ranges
from allsource.storage.model.deletion.erasure_archive import masks
from allsource.storage.model.partition import partition_of
from allsource.storage.model.stream_names.import_marks import MarkKind, mark_prefix, stream_digest

LAST = "/last"
_BLOCKS_MAX = 100
"""The most bitmaps for one removal. A larger one sets the `erased` mark of the whole stream."""


async def stream_mark(destination: Destination, kind: MarkKind, stream: str, suffix: str = "") -> Mark:
    """Read a mark. Its `position` is the recorded version; 0 if there is none, or access is denied."""
    name = mark_prefix(kind) + stream_digest(stream) + suffix
    with suppress(AccessDenied):
        return await destination.mark(partition_of(stream, destination.partitions), name, stream)
    return Mark(name, position=0, generation=0)


async def advance_mark(destination: Destination, kind: MarkKind, removal: Removal, version: int) -> bool:
    """Raise the mark of the removal's stream to this version. Returns False if the cluster rejects that."""
    mark = await stream_mark(destination, kind, removal.stream)
    return await _advance(destination, removal, [(mark, version)])


async def record_erased(destination: Destination, removal: Removal, versions: Ranges) -> bool:
    """Record that the source has erased these versions. Returns False if the cluster rejects that."""
    _, last = versions[-1]
    bitmaps: dict[int, int] = {}
    for low, high in versions:
        for block, mask in masks(low, high):
            bitmaps[block] = bitmaps.get(block, 0) | mask
            if len(bitmaps) > _BLOCKS_MAX:
                return await advance_mark(destination, "erased", removal, last)
    suffixes = [LAST, *(f"/{block}" for block in bitmaps)]
    last_mark, *block_marks = await asyncio.gather(
        *(stream_mark(destination, "erased", removal.stream, suffix) for suffix in suffixes)
    )
    moves = [(mark, mark.position | bits) for mark, bits in zip(block_marks, bitmaps.values(), strict=True)]
    return await _advance(destination, removal, [(last_mark, last), *moves])


async def _advance(destination: Destination, removal: Removal, moves: list[tuple[Mark, int]]) -> bool:
    """Raise each mark to its new position, in one request."""
    if moved := tuple(Mark(mark.name, to, mark.generation + 1) for mark, to in moves if mark.position < to):
        partition = partition_of(removal.stream, destination.partitions)
        try:
            await destination.move_marks(partition, moved, removal.stream)
        except AccessDenied, InvalidRequest:
            return False
    return True
