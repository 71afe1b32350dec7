"""Carries timers through `export` and `import` (rules 133 and 139).

Each run of `export` ends with two kinds of line:

- A *timer line* for every pending timer. These lines replace those of earlier runs, so `import` sets only
  the last ones, after all events. It sets *copies* of the source's *originals*.
- A line of *ended timers* for every stream whose timer history (rule 123) has changed. With it, the
  destination ends the copies of originals that have ended, and rejects a late cancellation. The line also
  has *reaches*: the last events for which groups have changed the timers. A group that handles the imported
  events again then repeats no change.

A repeated import sets nothing twice, because a stream remembers its imported timers. A node of release
0.4 does not, and only recognizes the retry of a whole append. So each timer gets an append of its own,
which stays the same when the export grows.

A stream's history is an `EndedTimers` in a file, a `FiredTimers` in a request, and a row of `page.fired` in
a response. Despite these names, each covers fired, cancelled and pending timers. It holds *keys*, which are
short hashes (`key_of`). The main fields of a request are:

- `keys`: the keys of the names whose newest timer has fired.
- `ended`: a *setting* for the newest timer of each name. Its first `KEY_BYTES` are the key of the name.
- `edition`: the time and the *revision* (a counter) of the last change of the stream's timers.
- `cleared`: the revision at which a deletion last removed all the stream's timers.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from typing import NamedTuple

import msgspec

from allsource.cli.event_text.event_fields import EVENT_KEYS, check_keys, fields_of, id_in
from allsource.cli.event_text.records import Place, Record
from allsource.cli.output import note
from allsource.cli.transfer.destination import CALL_S, Destination, at_line
from allsource.cli.transfer.export_format.completeness import LinesMissing
from allsource.cli.transfer.export_format.layout import LAYOUT_KEYS, laid_out_event
from allsource.cli.transfer.export_format.lines import (
    Barrier,
    EndedTimers,
    EndedTimersLine,
    ExportedReach,
    Header,
    SectionEnd,
    TimerLine,
    founding_digest,
)
from allsource.cli.transfer.progress import ProgressLine
from allsource.cli.transfer.records import read_timer_record
from allsource.cli.transfer.stream_state.erased_timers import erasing_ended
from allsource.cli.transfer.stream_state.old_copies import (
    Original,
    cancel_copies,
    end_fired,
    possible_copies,
)
from allsource.cli.transfer.stream_state.reaches import ExportedEvents, ImportedEvents
from allsource.client import AppendResult, Client, NotFound, PendingTimer, Timer
from allsource.client.client import timer_pages
from allsource.cluster.protocol.requests import AppendRequest, ReadTimers, TimersPage
from allsource.storage.concurrency.tasks import for_each
from allsource.storage.model.appends.append_fields import UNDATED_US
from allsource.storage.model.errors import (
    AccessDenied,
    InvalidRequest,
    Rejected,
    StreamDeleted,
    TimerFired,
    Unavailable,
    UpgradeRequired,
)
from allsource.storage.model.labels import labels_of
from allsource.storage.model.partition import check_name, check_stream_id, tag_of
from allsource.storage.model.printable import pluralize
from allsource.storage.model.reads.subscriptions import Cursor, EventSource, Selection
from allsource.storage.model.timer_rules.timer_imports import OLDER_EXPORT
from allsource.storage.model.timer_state.timer_records import REQUESTS_MAX, key_of, may_be_timer_id
from allsource.storage.model.timers import (
    FIRED_MAX,
    KEY_BYTES,
    FiredTimers,
    cancellations_of,
    check_may_have_timers,
    timers_of,
)
from allsource.storage.model.times import as_microseconds, read_time

_ENDED_LEFT_OUT = (
    "allsource: fired and cancelled timers are left out, because a node runs a release before 0.5. To"
    " include them, upgrade all nodes and repeat the {}"
)
_CANCELLATIONS_DENIED = (
    "allsource: the cancellations of timers that consumer groups have made are left out, because this user"
    " may not read all streams with the export's prefix. After an import, start those groups at the end"
)
_UNKNOWN_ORIGIN = (
    "allsource: the store keeps {} that the export lacks, such as {!r} of stream {!r}. If an older"
    " export of this source has set such a timer, its original may have ended. Look it up in the source,"
    " and cancel it if so; or continue that export, and import it"
)
_MAY_CANCEL_AGAIN = (
    "allsource: a consumer group that handles the imported events again may cancel or set"
    " timers of {}, such as {!r}, because {}. Start such a group at the end"
)

# -- export


class ExportedTimers(NamedTuple):
    """The selected timers that were pending at a cursor."""

    timers: list[PendingTimer]
    positions: dict[int, int]
    """By partition, the position at which they were pending."""
    unfinished: list[EventSource]
    """The partitions or tags whose cursor lies inside an append that changed timers. The export must first
    write the rest of that append."""
    ended: list[EndedTimers]
    """The histories that have changed since the previous run."""
    indexes: dict[int, int]
    """By partition, the log index up to which `ended` is complete. The next run continues there."""
    changed: dict[int, set[str]]
    """By partition, the streams that occur in `ended`."""


async def pending_at(
    client: Client, selection: Selection, cursor: Cursor, ended_after: Mapping[int, int] | None = None
) -> ExportedTimers:
    """Read the timers as they were at the cursor, even if they have fired since. To get the ended timers
    too, pass the `indexes` of the earlier runs as `ended_after`."""
    found = ExportedTimers(timers=[], positions={}, unfinished=[], ended=[], indexes={}, changed={})
    reaches: dict[str, tuple[int, bytes]] = {}

    async def read(source: EventSource) -> None:
        position = found.positions[source.partition] = await _position_before(
            client, source, cursor[source]
        )
        # Ask for the histories that have changed after this log index: 0 means all, and None means none.
        after = None if ended_after is None else ended_after.get(source.partition, 0)
        request, index = ReadTimers(source.partition, at_position=position, fired_after=after), None
        async for page in timer_pages(client, request):
            if page.last_position > position:
                found.unfinished.append(source)
                return
            found.timers.extend(timer for timer in page.timers() if _is_selected(timer, selection))
            index = page.index if index is None else min(index, page.index)
            if ended := _ended_of(page, selection):
                found.ended.extend(ended)
                found.changed.setdefault(source.partition, set()).update(each.stream for each in ended)
                found.indexes[source.partition] = index
                reaches.update(
                    {row.stream: (source.partition, row.reaches) for row in page.fired if row.reaches}
                )

    try:
        await for_each(cursor, read)
    except UpgradeRequired:
        if ended_after is None:  # a cluster has no timers until every member runs 0.4
            return ExportedTimers(timers=[], positions={}, unfinished=[], ended=[], indexes={}, changed={})
        if (await client.cluster()).get("has_format_4"):  # the log format that can hold timers
            note(_ENDED_LEFT_OUT.format("export"))
        return await pending_at(client, selection, cursor)
    found.timers.sort(key=lambda timer: timer.stream)
    found.ended.sort(key=lambda ended: ended.stream)
    if not found.unfinished:
        events = ExportedEvents(client, selection, partial(has_stream, selection), found.positions)
        await _add_reaches(found, reaches, events)
    return found


async def _add_reaches(
    found: ExportedTimers, reaches: Mapping[str, tuple[int, bytes]], events: ExportedEvents
) -> None:
    """Fill in the reaches of `found.ended`. `reaches` maps each stream to its partition and its packed
    reaches."""

    async def add(at: int) -> None:
        ended = found.ended[at]
        partition, packed = reaches[ended.stream]
        found.ended[at] = msgspec.structs.replace(ended, reaches=await events.exported(packed))
        if events.lacks_event_of(packed):  # the next run has the event, and must write the line again
            found.indexes.pop(partition, None)

    try:
        await for_each([at for at, ended in enumerate(found.ended) if ended.stream in reaches], add)
    except AccessDenied:
        note(_CANCELLATIONS_DENIED)


def _ended_of(page: TimersPage, selection: Selection) -> list[EndedTimers]:
    """What the selected streams remember, except the pending timers that the selection leaves out."""
    omitted: defaultdict[str, dict[bytes, bytes]] = defaultdict(dict)
    for timer in page.timers():
        if not _is_selected(timer, selection):
            omitted[timer.stream][key_of(timer.name)] = key_of(timer.event.id)
    return [
        EndedTimers(
            row.stream,
            row.keys,
            tuple(setting for setting in row.ended if setting[:KEY_BYTES] not in omitted[row.stream]),
            row.earlier,
            row.cleared,
            edition=row.edition,
            retired=row.retired,
            omitted=b"".join(map(b"".join, omitted[row.stream].items())),
        )
        for row in page.fired
        if has_stream(selection, row.stream)
    ]


async def _position_before(client: Client, source: EventSource, number: int) -> int:
    """The last position of the partition before a source's event with this number."""
    if source.kind == "partition":
        return number - 1
    newest = await anext(timer_pages(client, ReadTimers(source.partition)))
    following = (await client.read_tag(source.name, from_number=number, limit=1)).events
    return following[0].position - 1 if following else newest.last_position


def has_stream(selection: Selection, stream: str) -> bool:
    """Whether the export selects the stream. An empty `selection.tag` allows any tag."""
    return stream.startswith(selection.prefix) and selection.tag in ("", tag_of(stream))


def _is_selected(timer: PendingTimer, selection: Selection) -> bool:
    return (
        has_stream(selection, timer.stream)
        and (not selection.types or timer.event.type in selection.types)
        and timer.event.type not in selection.not_types
    )


async def without_removed(
    client: Client, found: ExportedTimers, streams: set[str], partitions: int
) -> ExportedTimers:
    """Update `found` for these streams, in which a deletion may have removed timers after they were
    read."""

    async def remaining(ended: EndedTimers) -> EndedTimers:
        page = await read_timer_record(client, ended.stream, partitions)
        now = {key for row in page.fired for key in row.keys}
        cleared = max([ended.cleared, *(row.cleared for row in page.fired)])
        fired = tuple(filter(now.__contains__, ended.fired))
        # The updated history must count as newer than the one that was read.
        edition = ended.edition and ended.edition._replace(revision=ended.edition.revision + 1)
        return msgspec.structs.replace(ended, fired=fired, cleared=cleared, edition=edition)

    ended = [await remaining(each) if each.stream in streams else each for each in found.ended]
    # Read the pending timers after the histories. Otherwise the export could list a timer as pending,
    # together with a history that already includes the deletion of that timer.
    with_pending = streams.intersection(timer.stream for timer in found.timers)
    ids = {timer.event.id for stream in with_pending for timer in await client.timers(stream)}
    return found._replace(
        timers=[timer for timer in found.timers if timer.stream not in streams or timer.event.id in ids],
        ended=ended,
    )


def digest_of(lines: bytes) -> str:
    """Identifies timer lines, so that a run need not repeat those of the run before. Empty for none."""
    return blake2b(lines, digest_size=8).hexdigest() if lines else ""


# -- import

TIMER_LINES = (b'{"timer":', b'{"ended_timers":')
"""How the lines for `InputTimers.add` begin in an export."""
_decode = msgspec.json.Decoder(TimerLine).decode
_decode_ended = msgspec.json.Decoder(EndedTimersLine).decode


def _ended_in(record: Record) -> EndedTimers:
    """Parse and validate a line of ended timers. Raises `InvalidRequest`."""
    try:
        ended = _decode_ended(record.text).ended_timers
    except (ValueError, RecursionError) as error:
        raise InvalidRequest(f"the ended timers cannot be read: {error}") from None
    check_stream_id(ended.stream)
    check_may_have_timers(ended.stream)
    for reach in ended.reaches:
        check_stream_id(reach.stream)
    return ended


def _replacing(earlier: FiredTimers | None, ended: EndedTimers) -> FiredTimers:
    """Convert a line of ended timers to a request. `earlier` is the result for the stream's previous line.
    An unchanged state gives an equal request, which the cluster recognizes as a retry."""
    new = FiredTimers(
        ended.stream,
        keys=ended.fired,
        former_keys=(),
        number=0,
        ended=ended.history,
        earlier=ended.earlier,
        cleared=ended.cleared,
    )
    new = new._replace(edition=ended.edition, omitted=ended.omitted, retired=ended.retired)
    if earlier is None:
        return new
    if earlier._replace(former_keys=(), number=0) == new:
        return earlier
    # `former_keys` are the names that only earlier lines list as fired, up to as many as a stream
    # remembers. `number` counts the changes, so that a return to an earlier state is not taken for a retry.
    fired = set(ended.fired)
    former = tuple(key for key in (*earlier.former_keys, *earlier.keys) if key not in fired)
    return new._replace(former_keys=former[-FIRED_MAX:], number=earlier.number + 1)


def timer_in(record: Record) -> PendingTimer:
    """Parse and validate a timer line. Raises `InvalidRequest`."""
    try:
        line = _decode(record.text).timer
        due_us = as_microseconds(read_time(line.due))
    except (ValueError, RecursionError) as error:
        raise InvalidRequest(f"the timer cannot be read: {error}") from None
    check_stream_id(line.stream)
    check_name(line.name, "a timer's name")
    fields = fields_of(Record(bytes(line.event), record.place))
    check_keys(fields, ("id", "type", "data"), dict.fromkeys((*EVENT_KEYS, *LAYOUT_KEYS)))
    if (event_id := id_in(fields)) is None:
        raise InvalidRequest(
            "the event of a timer needs an id, so that a repeated import sets it only once"
        )
    event = laid_out_event(fields, event_id, was_stored=True)
    return PendingTimer(line.stream, line.name, due_us, event, labels_of("labels", line.labels))


def check_timer_line(record: Record) -> None:
    """Raise `InvalidRequest` if `InputTimers.add` cannot read the line."""
    (_ended_in if "ended_timers" in fields_of(record) else timer_in)(record)


class InputTimers:
    """Collects the timer lines of one export, or of other input, and sets the timers at its end."""

    def __init__(self, header: Header | None, *, partial: bool) -> None:
        self.set_count = self.known = self.skipped = 0
        """How many timers were set, were pending already, and have a stream that is deleted forever."""
        self.outdated = 0
        """How many timers have ended or moved since their export, as far as the cluster knows."""
        self.ended = 0
        """How many of the cluster's pending timers have ended during the import, without a new one."""
        self._in_export = header is not None
        self._source = key_of(header.cluster_id, founding_digest(header.export)) if header else b""
        """Identifies the exporting cluster; empty if the input is not an export."""
        self._partial = partial
        self._newest: dict[str, dict[str, tuple[PendingTimer, Place]]] = {}
        """The timers of the latest run, by stream and name."""
        self._streams: dict[bytes, str] = {}
        """The stream of each timer, by the id of its event. Two timers with one id would count as fired
        together."""
        self._listed: dict[str, set[Original]] = {}
        """By stream, the timers of earlier runs that have not been compared with a later run yet."""
        self._gone: dict[str, set[Original]] = {}
        """By stream, the timers of earlier runs that a later run no longer lists."""
        self._events = 0
        """The number of events before the newest lines."""
        self._lines = 0
        """The number of timer lines in the current section."""
        self._ended: dict[str, tuple[FiredTimers, Place]] = {}
        """By stream, its latest line of ended timers."""
        self._reaches: dict[str, tuple[ExportedReach, ...]] = {}
        """By stream, the reaches in that line."""
        self._partitions = header.partitions if header else 0
        self._header = header
        self._barriers: dict[int, Barrier] = {}
        """By source partition, its newest deletion record that may have erased timers."""
        self._ended_lines = 0
        self._is_too_old = False
        """Whether the cluster cannot take the ended timers."""

    def add(self, record: Record, events: int) -> None:
        """Collect a line of either kind. `events` counts the input's events before it. Raises
        `InvalidRequest`."""
        if "ended_timers" in fields_of(record):
            ended = _ended_in(record)
            earlier, _ = self._ended.get(ended.stream, (None, None))
            self._ended[ended.stream] = _replacing(earlier, ended), record.place
            self._reaches[ended.stream] = ended.reaches
            self._ended_lines += 1
            return
        timer = timer_in(record)
        # A copy keeps its original's event id, if that has the form which a cluster gives to timers.
        keeps_id = self._in_export and may_be_timer_id(timer.event.id)
        if keeps_id and (other := self._streams.setdefault(timer.event.id, timer.stream)) != timer.stream:
            raise InvalidRequest(
                f"a timer of stream {other!r} has the same event id; give this one a new id"
            )
        # A new list of timers begins with a section's first timer line, or after further events.
        if not self._lines or events != self._events:
            self._supersede()
        self._events, self._lines = events, self._lines + 1
        self._newest.setdefault(timer.stream, {})[timer.name] = timer, record.place

    def section_end(self, end: SectionEnd) -> None:
        """Check a section's line counts, and note which timers its run no longer lists. Raises
        `LinesMissing`."""
        lines, self._lines = self._lines, 0
        ended_lines, self._ended_lines = self._ended_lines, 0
        for expected, actual, what in (
            (end.timers, lines, ("timer", "timers")),
            (end.ended_timers_count, ended_lines, ("line of ended timers", "lines of ended timers")),
        ):
            if expected != actual and not self._partial:
                raise LinesMissing(
                    f"this section of the export had {pluralize(expected, *what)}, but the input has"
                    f" {actual:,}. If you removed or added lines on purpose, pass --partial"
                )
        self._barriers = end.timer_barriers
        if not lines:
            self._supersede()
        if lines == end.timers and not end.continues:  # the run has ended, and its list is complete
            for stream, listed in self._listed.items():
                if gone := listed - self._originals(stream):
                    self._gone.setdefault(stream, set()).update(gone)
            self._listed = {}

    def _originals(self, stream: str) -> set[Original]:
        timers = self._newest.get(stream, {}).values()
        return {Original(timer.name, timer.due_us, timer.event.id) for timer, _ in timers}

    def _supersede(self) -> None:
        """A later run has begun, so move the timers from `_newest` to `_listed`."""
        if self._in_export:
            for stream in self._newest:
                self._listed.setdefault(stream, set()).update(self._originals(stream))
            self._newest = {}

    def streams(self) -> list[str]:
        """The streams in which the input leaves timers pending."""
        return list(self._newest)

    def end(self, events: int) -> int:
        """The input has ended after this many events. Returns how many timers it leaves pending."""
        if events != self._events:
            self._supersede()
        return sum(map(len, self._newest.values()))

    async def store(self, client: Client, *, keep_times: bool = False, is_unordered: bool = False) -> None:
        """For each stream, cancel the copies whose originals are gone, store the history, and set the
        pending timers.

        With `keep_times`, storing a history does not advance its partition's time. `is_unordered` says that
        the events were not stored in their original order.
        """
        partitions = (
            len((await client.cluster())["partitions"])
            if self._ended or self._gone or self._barriers
            else 0
        )
        destination = Destination(client, partitions)
        events = await self._events_of_reaches(destination, is_unordered=is_unordered)
        unlisted = await self._unlisted(client)
        streams = sorted({*self._newest, *self._gone, *self._ended})
        progress = ProgressLine("imported the timers of", "streams")

        async def store_stream(stream: str) -> None:
            timers = self._newest.get(stream, {})
            if outdated := {each for each in self._gone.get(stream, ()) if each.name not in timers}:
                await cancel_copies(client, stream, outdated)
            if stream in self._ended and not self._is_too_old:
                ended, place = self._ended[stream]
                ended = self._with_cancelled(ended)._replace(source=self._source)
                ended = await end_fired(client, ended, unlisted.get(stream, ()))
                ended = ended._replace(reaches=events.reaches(self._reaches[stream]))
                await self._store_ended(destination, ended, place, keep_times=keep_times)
            await self._set_pending(destination, stream)
            progress.passed(1, progress.events / len(streams))

        # On exit, this records that the source has erased timers, so their copies count as deleted data.
        async with erasing_ended(
            destination, self._header, self._barriers, keep_times=keep_times, partial=self._partial
        ):
            try:
                await for_each(streams, store_stream)
            finally:
                progress.end()
        if self._is_too_old:
            note(_ENDED_LEFT_OUT.format("import"))
        remaining = await self._unlisted(client) if unlisted else {}
        self.ended += sum(
            len({*own}.difference(remaining.get(stream, ()))) for stream, own in unlisted.items()
        )
        if not self._partial:
            await self._warn_of_copies(destination, remaining)

    async def _set_pending(self, destination: Destination, stream: str) -> None:
        """Set the timers that the input leaves pending in a stream, and count them."""
        left = dict(self._newest.get(stream, {}))
        every = await _not_fired(destination, stream, [timer for timer, _ in left.values()])
        # One append per timer, unless the stream could not remember that many appends.
        appends = [every] if len(every) > REQUESTS_MAX // 2 else [[timer] for timer in every]
        for some in appends:
            try:
                for timer in await self._set(destination.client, stream, some):
                    self.set_count += 1
                    del left[timer.name]
            except StreamDeleted:
                self.skipped += len(left)
                return
            except Unavailable:
                raise
            except Rejected as error:
                _, place = left[some[0].name]
                raise at_line(place, error) from None
        here = await destination.timers(stream) if left else {}
        known = sum(name in here and here[name].due_us == timer.due_us for name, (timer, _) in left.items())
        self.known += known
        self.outdated += len(left) - known

    async def _unlisted(self, client: Client) -> dict[str, list[PendingTimer]]:
        """By stream, the cluster's pending timers that have no timer line. Only streams with a line of
        ended timers count."""
        found: dict[str, list[PendingTimer]] = {}
        if self._ended:
            with suppress(UpgradeRequired):
                async for timer in client.scan_timers():
                    if timer.stream in self._ended and timer.name not in self._newest.get(timer.stream, ()):
                        found.setdefault(timer.stream, []).append(timer)
        return found

    async def _warn_of_copies(
        self, destination: Destination, unlisted: dict[str, list[PendingTimer]]
    ) -> None:
        """Name the timers that may be copies, and that nothing in the export has ended."""
        found: list[tuple[str, str]] = []

        async def examine(stream: str) -> None:
            names = await possible_copies(destination.client, destination.partitions, unlisted[stream])
            found.extend((name, stream) for name in names)

        await for_each(unlisted, examine)
        if found:
            note(_UNKNOWN_ORIGIN.format(pluralize(len(found), "pending timer"), *min(found)))

    async def _events_of_reaches(self, destination: Destination, *, is_unordered: bool) -> ImportedEvents:
        """Look up the events that the reaches name, and warn of cancellations that a group may repeat."""
        every, is_same = self._reaches, destination.partitions == self._partitions
        events = ImportedEvents(destination, has_same_partitions=is_same)
        await events.find(each for own in every.values() for each in own)
        missing = [stream for stream, own in every.items() if not events.has(own)]
        # A reach that applies to all partitions relies on the order of the events' times across them.
        by_time = [
            stream
            for stream, own in every.items()
            if any(not is_same or each.all_partitions for each in own)
        ]
        for streams, why in (
            (missing, "the event that it handled last is not in the store, or cannot be read"),
            (by_time if is_unordered else [], "--unordered has not kept the order between partitions"),
        ):
            if streams:
                note(_MAY_CANCEL_AGAIN.format(pluralize(len(streams), "stream"), streams[0], why))
        return events

    def _with_cancelled(self, ended: FiredTimers) -> FiredTimers:
        """Add the names that are neither fired nor pending as `cancelled`. That needs a whole export, in
        which no timer line is missing."""
        if self._partial or not self._in_export:
            return ended
        others = {*ended.keys, *map(key_of, self._newest.get(ended.stream, ()))}
        names = (setting[:KEY_BYTES] for setting in ended.ended)
        return ended._replace(cancelled=tuple(name for name in names if name not in others))

    async def _store_ended(
        self, destination: Destination, ended: FiredTimers, place: Place, *, keep_times: bool
    ) -> None:
        """Send a stream's past timers to the cluster."""
        request = AppendRequest((), timestamp_us=UNDATED_US if keep_times else None, fired_timers=ended)
        try:
            await destination.retrying(destination.client._append_reserved, request, CALL_S)
        except UpgradeRequired:
            self._is_too_old = True
        except Rejected as error:
            raise at_line(place, error) from None

    async def _set(self, client: Client, stream: str, timers: list[PendingTimer]) -> list[PendingTimer]:
        """Set copies of the timers, and return those that were new. The append also cancels their names, so
        that the cluster reports the fired ones. Those and the outdated ones are dropped, and the rest is
        sent again."""
        names = [timer.name for timer in timers]
        # An empty history, which only tells the cluster where the timers come from.
        origin = FiredTimers(
            stream, keys=(), former_keys=(), number=0, ended=(), earlier=b"", source=self._source
        )
        if stream in self._ended:
            ended, _ = self._ended[stream]
            origin = origin._replace(cleared=ended.cleared, edition=ended.edition)
        while timers:
            new = [Timer(timer.name, timer.due, timer.event, timer.labels) for timer in timers]
            try:
                result = await _append_imported(client, origin, new, names)
            except TimerFired as error:
                # A timer that is not due cannot have fired. It only shares the name, so it stays.
                fired, now_us = error.details["names"], time.time_ns() // 1000
                timers = [each for each in timers if each.name not in fired or each.due_us > now_us]
                names = [name for name in names if name not in fired]
                continue
            except InvalidRequest as error:
                if (
                    error.details.get("reason") != OLDER_EXPORT
                ):  # timers have ended or moved since the export
                    raise
                older = set(error.details["names"])
                timers = [each for each in timers if each.name not in older]
                names = [name for name in names if name not in older]
                continue
            return [] if result.duplicate else timers
        return []

    async def left_ended(self, destination: Destination, deleted: set[str]) -> dict[str, set[str]]:
        """For the report of `--undelete`: by `deleted` stream, the names of the input's timers that are not
        pending."""
        streams = {*self._newest, *self._gone}
        found: dict[str, set[str]] = {}

        async def examine(stream: str) -> None:
            names = {*self._newest.get(stream, ()), *(each.name for each in self._gone.get(stream, ()))}
            if ended := names - (await destination.timers(stream)).keys():
                found[stream] = ended

        await for_each(streams & deleted, examine)
        return found


async def _not_fired(
    destination: Destination, stream: str, timers: list[PendingTimer]
) -> list[PendingTimer]:
    """The timers whose events the stream does not have yet. A later export can have brought such an event
    without the timer's history, if release 0.4 wrote that export, or if it was imported without timers."""
    now_us = time.time_ns() // 1000
    due = {timer.event.id for timer in timers if timer.due_us <= now_us}
    ids, fired = list(due), set()
    while (at := await destination.first_known(stream, ids)) is not None:
        fired.add(ids[at])
        del ids[: at + 1]
    if due - fired:  # `first_known` finds only the first id of each append, so scan the stream too
        with suppress(NotFound, StreamDeleted, AccessDenied):
            fired |= {event.id async for event in destination.client.stream(stream) if event.id in due}
    return [timer for timer in timers if timer.event.id not in fired]


async def _append_imported(
    client: Client, origin: FiredTimers, new: list[Timer], names: list[str]
) -> AppendResult:
    """Cancel these names and set the timers, except those that an earlier import has set."""
    stream = origin.stream
    request = AppendRequest(
        (),
        timers=tuple(timers_of(stream, new)),
        cancelled_timers=tuple(cancellations_of(stream, names)),
        fired_timers=origin,
    )
    with suppress(UpgradeRequired):
        return await client._append_reserved(request, None)
    return await client.append(stream, [], timers=new, cancel_timers=names)
