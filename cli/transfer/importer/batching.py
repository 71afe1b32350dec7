"""Divides a partition's events into appends, and an append into parts.

The cluster indexes only the first id of a part, so most events get a part of their own. The cluster then
recognizes a row even after its deletion, and a handler's output when the handler repeats it. Events share a
part in two cases:

- Their ids are evidently random ones from allsource, which no handler computes again.
- Another event has the same id, and the cluster would reject the second one. `unindexed` has the lines of
  such events, which join the part before them.
"""

from collections.abc import Collection, Container, Iterator, Sequence
from itertools import groupby
from operator import attrgetter

from allsource.cli.event_text.records import Place
from allsource.cli.transfer.export_format.lines import Stored
from allsource.cli.transfer.importer.options import Index
from allsource.storage.model.part_labels import label_bytes

APPEND_EVENTS_MAX = 1000
"""Each event may be for a different stream, and an append names at most 1,024 streams."""
APPEND_BYTES_MAX = 1 << 20
_SHARED_BYTES = 7
"""The ids that allsource generates together are UUIDs of version 7 that share this many bytes."""
_GENERATED_MIN = 8
"""This many consecutive ids with the same `_SHARED_BYTES` count as generated."""


def appends_of(
    events: Sequence[Stored], *, whole: bool, unindexed: Collection[Place] = ()
) -> Iterator[list[Stored]]:
    """Split a partition's events into appends, in order. A new append starts where the timestamp changes,
    or a stream's version does not rise. In an export of `whole` streams, a skipped version also starts
    one."""
    batch: list[Stored] = []
    versions: dict[str, int] = {}
    size = 0
    splits = _forced_splits(events, unindexed) if unindexed else set()
    for at, incoming in enumerate(events):
        weight = weight_of(incoming)
        before = versions.get(incoming.stream)
        is_full = len(batch) >= APPEND_EVENTS_MAX or size + weight > APPEND_BYTES_MAX
        if batch and (
            at in splits
            or (is_full and not _joins_part_of(batch[-1], incoming, unindexed))
            or incoming.timestamp_us != batch[0].timestamp_us
            or (before is not None and not _follows(before, incoming.version, whole=whole))
        ):
            yield batch
            batch, versions, size = [], {}, 0
        batch.append(incoming)
        versions[incoming.stream] = incoming.version
        size += weight
    if batch:
        yield batch


def weight_of(incoming: Stored) -> int:
    """What an event counts towards `APPEND_BYTES_MAX`."""
    size = len(incoming.event.data) + len(incoming.event.metadata)
    return size + label_bytes([incoming.labels]) if incoming.labels else size


def _forced_splits(events: Sequence[Stored], unindexed: Container[Place]) -> set[int]:
    """Where appends must start, so that none has an id twice. An `unindexed` event stays with the events
    before it, unless one of these has its id."""
    splits: set[int] = set()
    index_by_id: dict[bytes, int] = {}
    append_start = part_start = 0
    for at, incoming in enumerate(events):
        if incoming.place not in unindexed:
            part_start = at
        same_id_at = index_by_id.get(incoming.event.id)
        if same_id_at is not None and same_id_at >= append_start:
            append_start = part_start = max(part_start, same_id_at + 1)
            splits.add(append_start)
        index_by_id[incoming.event.id] = at
    return splits


def _joins_part_of(previous: Stored, incoming: Stored, unindexed: Container[Place]) -> bool:
    return incoming.place in unindexed and incoming.stream == previous.stream


def _follows(before: int, version: int, *, whole: bool) -> bool:
    return version == before + 1 if whole else version > before or version == 0  # 0: the line has none


def split_into_parts(
    events: Sequence[Stored], index: Index, unindexed: Container[Place]
) -> list[list[Stored]]:
    """Split an append's events into parts, so that each id that must be indexed begins one."""
    parts: list[list[Stored]] = []
    for _, group in groupby(events, attrgetter("stream", "labels")):
        mergeable = list(group)
        if index == "first":
            parts.append(mergeable)
            continue
        may_be_generated = index == "auto" and len(mergeable) >= _GENERATED_MIN
        for part in _joining_generated(mergeable) if may_be_generated else [[each] for each in mergeable]:
            if part[0].place in unindexed and part[0] is not mergeable[0]:
                parts[-1] += part
            else:
                parts.append(part)
    return parts


def _joining_generated(events: Sequence[Stored]) -> Iterator[list[Stored]]:
    """A part for each run of generated ids, and for each other event."""
    for prefix, same_prefix in groupby(events, lambda each: each.event.id[:_SHARED_BYTES]):
        run = list(same_prefix)
        # `version` is 0 if the line has no stream version. `prefix[6] >> 4` is the UUID's version.
        if run[0].version and len(run) >= _GENERATED_MIN and prefix[6] >> 4 == 7:
            yield run
        else:
            yield from [[each] for each in run]
