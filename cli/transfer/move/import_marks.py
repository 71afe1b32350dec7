"""The marks that record removals for later imports. An export lacks them, so `move` copies them.

They keep `import --undelete` from bringing erased data back, and any import from removing what an earlier
one has kept (`stream_state.stream_marks`).
"""

from collections.abc import AsyncIterator

from allsource.client import Mark
from allsource.database.store import Store
from allsource.storage.model.deletion.deletions import LABEL_ERASURE_MARK
from allsource.storage.model.partition import partition_of
from allsource.storage.model.stream_names.import_marks import STREAM_MARKS, stream_digest
from allsource.storage.model.times import as_microseconds

_MARKS = "SELECT name, position, generation FROM marks WHERE name ^@ ANY ($1::text[])"
_STREAMS = "SELECT stream_id FROM event_streams WHERE stream_id > $1 ORDER BY stream_id LIMIT 10000"


async def import_marks(store: Store, partitions: int) -> list[list[Mark]]:
    """For each of the cluster's partitions, the marks that it needs."""
    marks: list[list[Mark]] = [[] for _ in range(partitions)]
    by_digest: dict[str, list[Mark]] = {}
    for mark in map(Mark._make, await store.fetch(_MARKS, list(STREAM_MARKS))):
        if mark.name == LABEL_ERASURE_MARK:
            marks[0].append(await _after_all_deletions(store, mark))
        else:
            by_digest.setdefault(mark.name.split("/")[1], []).append(mark)
    if by_digest:
        async for stream in _streams(store):
            marks[partition_of(stream, partitions)] += by_digest.pop(stream_digest(stream), ())
    # The partition of a stream that does not exist is unknown, so all partitions get its marks.
    unplaced = [mark for of_stream in by_digest.values() for mark in of_stream]
    return [placed + unplaced for placed in marks]


async def _after_all_deletions(store: Store, label_erasure: Mark) -> Mark:
    """The mark holds a time, and guards the events that were deleted by then. The copy of a deletion can be
    dated as late as the store's newest event, so the mark must not be earlier."""
    ((newest,),) = await store.fetch("SELECT coalesce(max(timestamp), 'epoch') FROM events")
    return label_erasure._replace(position=max(label_erasure.position, as_microseconds(newest)))


async def _streams(store: Store) -> AsyncIterator[str]:
    """The names of all streams, including the deleted ones."""
    stream = ""
    while rows := await store.fetch(_STREAMS, stream):
        for (stream,) in rows:
            yield stream
