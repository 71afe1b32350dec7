"""Rejects rows without an id or a time that overlap an earlier input (rule 140).

Such a row may rightly recur, so one equal event proves nothing. If A, B, C, D were imported:

- A, B, X *diverges*. A and B get the stored ids and would be skipped, although they may be new events.
- B, C, D, X *repeats* stored events under other ids. `--new-events` allows that.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from contextlib import aclosing, suppress
from itertools import product

from allsource.cli.event_text.records import Place
from allsource.cli.event_text.schema_versions import before_version
from allsource.cli.transfer.destination import Destination, at_line
from allsource.cli.transfer.inputs.events import derived_id, is_derived, text_for_id
from allsource.cli.transfer.precautions.rows import Fingerprints, RowIndex, content_of
from allsource.client import AccessDenied, Event, InvalidRequest
from allsource.storage.concurrency.tasks import for_each

_SAME_BEGINNING = (
    "this input begins stream {stream!r} like an earlier one, and differs from it here. Without ids or"
    " times, the import takes the equal beginning for the stored events. If it is, import only the new"
    " events, from a file of their own. If it is not, add a field that tells the files apart, such as a"
    " date. With --id FIELD, later inputs can overlap"
)
_UNDATED = (
    "this input repeats events of stream {stream!r} from an earlier import here. Without ids or times, the"
    " import would store them twice. Import only the new events, from a file of their own. If these are"
    " other events that only look the same, pass --new-events. With --id FIELD, later inputs can overlap"
)
_RUN = 3
"""If this many consecutive, distinct rows without a time equal consecutive events, they count as stored."""


async def check_undated(
    destination: Destination, rows: dict[str, Fingerprints], *, new_events: bool
) -> None:
    """Check the `rows` of each stream. Raises `InvalidRequest`. A repetition is reported last, because its
    error advises `--new-events`, which does not help if another stream diverges."""
    repetitions: list[tuple[Place, str]] = []

    async def check(stream: str) -> None:
        comparison = _Comparison(stream, rows[stream])
        with suppress(AccessDenied):
            if (head := await destination.head(stream)) is None:
                return
            async with aclosing(destination.events(stream, head.first_version, head.version)) as events:
                async for event in events:
                    comparison.add(event)
                    if comparison.stored_rows == len(comparison.ids):
                        return
        if comparison.diverges:
            place = rows[stream].place(comparison.stored_rows)
            raise at_line(place, InvalidRequest(_SAME_BEGINNING.format(stream=stream)))
        if not new_events and (index := comparison.first_repeated()) is not None:
            repetitions.append((rows[stream].place(index), stream))

    await for_each(rows, check)
    if repetitions:
        place, stream = min(repetitions)
        raise at_line(place, InvalidRequest(_UNDATED.format(stream=stream)))


class _Comparison:
    """Compares one stream's rows with its events, which `add` takes in version order."""

    def __init__(self, stream: str, rows: Fingerprints) -> None:
        self.ids, self._contents = rows.ids(), rows.contents()
        self._row_index = RowIndex(stream, self.ids)
        self.stored_rows = 0
        """The number of rows up to the last one that the stream has."""
        self.diverges = False
        """Whether an earlier input continued with a different row after those."""
        self._unmatched: list[int] = []
        """The content hashes of the events whose derived ids belong to no row."""

    def add(self, event: Event) -> None:
        if (index := self._row_index.of(event)) is not None:
            if index >= self.stored_rows:  # an undeleted copy can follow later rows
                self.stored_rows, self.diverges = index + 1, False
        elif is_derived(event.id) and not event.erased:
            self._unmatched.append(content_of(event))
            if self.stored_rows and not self.diverges:
                self.diverges = _follows(event, self.ids[self.stored_rows - 1])

    def first_repeated(self) -> int | None:
        """The index of the row at which the input begins to repeat unmatched events."""
        # Two distinct rows suffice if the input begins with them, and the stream ends with them.
        last_two = self._unmatched[-2:]
        if not self.stored_rows and len(set(last_two)) == 2 and self._contents[:2] == last_two:
            return 0
        size = _RUN if len(self._unmatched) >= _RUN else 2
        stored_runs = {run for run in _runs(self._unmatched, size) if len(set(run)) == size}
        if not stored_runs:
            return None
        runs = enumerate(_runs(self._contents[self.stored_rows :], size), start=self.stored_rows)
        return next((index for index, run in runs if run in stored_runs), None)


def _runs(contents: Sequence[int], size: int) -> Iterator[tuple[int, ...]]:
    """Every window of `size` consecutive values."""
    return zip(*[contents[start:] for start in range(size)], strict=False)


def _follows(event: Event, previous: bytes) -> bool:
    """Whether the event's id was derived from this id, and from a row without a time."""
    fields = {"stream": json.dumps(event.stream).encode(), "type": json.dumps(event.type).encode()}
    fields |= {"data": event.data, "labels": json.dumps(list(event.labels)).encode()}
    with suppress(ValueError):  # binary data
        versions = (b"null", b"%d" % event.version)  # the row may have stated its version
        # The import may have added a schema version to the metadata, which `before_version` undoes.
        texts = [
            text_for_id({**fields, "version": version, "metadata": metadata})
            for version, metadata in product(versions, before_version(event.metadata))
        ]
        return any(derived_id(previous, text) == event.id for text in texts)
    return False
