"""Stores an export with new timestamps, and still keeps causes before their effects (rule 135).

An effect has a later time than its cause, but an export lists each partition on its own. So a temporary
SQLite database puts the events in the order of their original times, and the import stores them in *steps*.
A step begins when the previous one is committed, so the client's clock dates it later. An interrupted
import has thus stored the causes of all that it has stored.
"""

import pickle
from collections.abc import Iterable, Iterator
from itertools import groupby

from allsource.cli.event_text.records import Place
from allsource.cli.transfer.export_format.lines import Stored
from allsource.cli.transfer.importer.batching import APPEND_BYTES_MAX, APPEND_EVENTS_MAX, weight_of
from allsource.cli.transfer.importer.reused_ids import ReusedIds
from allsource.cli.transfer.stream_state.deletions import Removal
from allsource.cli.transfer.temporary import explaining_disk_errors, temporary_database
from allsource.storage.model.events import NewEvent
from allsource.storage.model.packing import new_tuple
from allsource.storage.model.partition import is_reserved, partition_of

BATCH_BYTES = 4 << 20

Step = list[Stored | Removal]
"""Items that can be stored together: they have one original time, or go to one partition."""


class CausalOrder:
    """Collects the items of an export from `sources` partitions for a cluster with `partitions`. Its
    methods raise `InvalidRequest` if the temporary file fails."""

    def __init__(self, sources: int, partitions: int) -> None:
        self.times = 0
        """About how many distinct times the waiting items have, for the warning about a slow import."""
        self.events = 0
        """How many events wait."""
        self.reused = ReusedIds(partitions)
        """Collects the event ids, to find those that the input uses more than once."""
        self._sources = max(sources, 1)
        self._partitions = partitions
        self._latest_by_source: dict[int, int] = {}
        self._database = temporary_database()
        # Here, a *run* is consecutive items with one time, and not a run of `export`.
        self._database.execute("CREATE TABLE runs (time, items)")
        self._database.execute("CREATE INDEX by_time ON runs (time)")

    def add(self, items: Step) -> None:
        """Queue items by their original times. `batches` yields them without times, to get new ones."""
        events = [item for item in items if isinstance(item, Stored)]
        self.reused.add(events)
        self.events += len(events)
        with explaining_disk_errors():
            for time_us, run in groupby(items, self._time_of):
                self._database.execute("INSERT INTO runs VALUES (?, ?)", (time_us, _packed(run)))
                self.times += 1

    def _time_of(self, item: Stored | Removal) -> int:
        """The sort key: the item's time, but not less than that of the previous item of its source
        partition. A deletion, or an event whose time was edited, thus keeps its place."""
        source = partition_of(item.stream, self._sources)
        item_us = item.timestamp_us if isinstance(item, Stored) else 0
        self._latest_by_source[source] = time_us = max(item_us, self._latest_by_source.get(source, 0))
        return time_us

    def batches(self) -> Iterator[list[Step]]:
        """Remove all items, and yield them as consecutive steps."""
        with explaining_disk_errors():
            runs: list[tuple[int, Step]] = []
            size = previous_us = 0
            for time_us, packed in self._database.execute("SELECT * FROM runs ORDER BY time, rowid"):
                # A full batch ends between two times, unless it has grown to twice its size.
                if size >= BATCH_BYTES and (time_us != previous_us or size >= 2 * BATCH_BYTES):
                    yield steps_of(runs, self._sources, self._partitions)
                    runs, size = [], 0
                runs.append((time_us, _unpacked(packed)))
                size, previous_us = size + len(packed), time_us
            if runs:
                yield steps_of(runs, self._sources, self._partitions)
            self._database.execute("DELETE FROM runs")
            self.times = self.events = 0

    def close(self) -> None:
        self._database.close()
        self.reused.close()


def _packed(items: Iterable[Stored | Removal]) -> bytes:
    """Events become plain tuples, because the constructor of `NewEvent` rejects an erased one."""
    return pickle.dumps(
        [
            (item.stream, item.version, tuple(item.event), tuple(item.place), item.labels)
            if isinstance(item, Stored)
            else item._replace(timestamp_us=0)
            for item in items
        ]
    )


def _unpacked(packed: bytes) -> Step:
    items: Step = []
    for item in pickle.loads(packed):
        if isinstance(item, Removal):
            items.append(item)
            continue
        stream, version, event, place, labels = item
        items.append(Stored(stream, version, new_tuple(NewEvent, event), Place(*place), labels=labels))
    return items


def steps_of(runs: Iterable[tuple[int, Step]], sources: int, partitions: int) -> list[Step]:
    """Group `(time, items)` pairs, sorted by time, into steps.

    Consecutive times share a step if they all go to one partition and fit into one append. The events of
    one time are not split to fill a step: a later import recognizes an original append by its events'
    common timestamp (`stream_state.deleted_copies`).
    """
    steps: list[Step] = []
    free_bytes = 0  # in the last step
    previous: set[int | str] = set()
    for items in _simultaneous(runs, sources, partitions):
        # A stream with a reserved name may be renamed, so its partition is not known yet.
        targets: set[int | str] = {
            stream if is_reserved(stream) else partition_of(stream, partitions)
            for stream in {item.stream for item in items}
        }
        size = sum(weight_of(item) for item in items if isinstance(item, Stored))
        is_same_partition = len(targets) == 1 and targets == previous
        if is_same_partition and size <= free_bytes and len(steps[-1]) + len(items) <= APPEND_EVENTS_MAX:
            steps[-1] += items
            free_bytes -= size
        else:
            steps.append(items)
            free_bytes = APPEND_BYTES_MAX - size
        previous = targets
    return steps


def _simultaneous(runs: Iterable[tuple[int, Step]], sources: int, partitions: int) -> Iterator[Step]:
    """Yield the items of each original time.

    Suppose that one append has stored A and B, which go to different partitions here. The export may say
    that a consumer group has handled everything up to B. Across partitions, "up to" compares timestamps,
    so A must not get a later one than B. B's partition is therefore yielded separately, after the others.
    """
    for _, same_time in groupby(runs, lambda run: run[0]):
        items = [item for _, run in same_time for item in run]
        if sources == partitions or len(items) == 1:
            yield items
            continue
        by_source: dict[int, Step] = {}
        for item in items:
            by_source.setdefault(partition_of(item.stream, sources), []).append(item)
        first: Step = []
        last: Step = []
        for appended in by_source.values():
            targets = [
                partition_of(item.stream, partitions) for item in appended if isinstance(item, Stored)
            ]
            last_partition = targets[-1] if len(set(targets)) > 1 else None
            for item in appended:
                (last if partition_of(item.stream, partitions) == last_partition else first).append(item)
        yield from filter(None, (first, last))
