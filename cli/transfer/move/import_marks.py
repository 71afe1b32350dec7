"""The marks that record removals for later imports. An export lacks them, so `move` copies them.

They keep `import --undelete` from bringing erased data back, and any import from removing what an earlier
one has kept (`stream_state.stream_marks`).
"""

from allsource.cli.standalone import Standalone
from allsource.client import Mark
from allsource.storage.model.deletion.deletions import LABEL_ERASURE_MARK
from allsource.storage.model.partition import partition_of
from allsource.storage.model.stream_names.import_marks import STREAM_MARKS, stream_digest


async def import_marks(store: Standalone, partitions: int) -> list[list[Mark]]:
    """For each of the cluster's partitions, the marks that it needs."""
    marks: list[list[Mark]] = [[] for _ in range(partitions)]
    by_digest: dict[str, list[Mark]] = {}
    for _, mark in await store.marks(STREAM_MARKS):
        if mark.name == LABEL_ERASURE_MARK:
            marks[0].append(await _after_all_deletions(store, mark))
        else:
            by_digest.setdefault(mark.name.split("/")[1], []).append(mark)
    if by_digest:
        async for stream in store.stream_names():
            marks[partition_of(stream, partitions)] += by_digest.pop(stream_digest(stream), ())
    # The partition of a stream that does not exist is unknown, so all partitions get its marks.
    unplaced = [mark for of_stream in by_digest.values() for mark in of_stream]
    return [placed + unplaced for placed in marks]


async def _after_all_deletions(store: Standalone, label_erasure: Mark) -> Mark:
    """The mark holds a time, and guards the events that were deleted by then. The copy of a deletion can be
    dated as late as the store's newest event, so the mark must not be earlier."""
    _, newest_us = await store.times_us()
    return label_erasure._replace(position=max(label_erasure.position, newest_us))
