"""Imports timers (rule 139).

Each run of `export` ends with two kinds of line:

- A *timer line* for every pending timer. These lines replace those of earlier runs, so `import` sets only
  the last ones, after all events. It sets *copies* of the source's *originals*.
- A line of *ended timers* for every stream whose timer history (rule 123) has changed. With it, the
  destination ends the copies of originals that have ended, and rejects a late cancellation. The line also
  has *reaches*: the last events for which groups have changed the timers. A group that handles the imported
  events again then repeats no change.

A repeated import sets nothing twice, because a stream remembers its imported timers. A stream may also have
copies without that history, and then recognizes only the retry of a whole append. So each timer gets an
append of its own, which stays the same when the export grows.

A stream's history is an `EndedTimers` in a file, and a `FiredTimers` in a request. Despite these names,
both cover fired, cancelled and pending timers. They hold a timer's name as a short hash, its *key*.
"""

import time
from collections.abc import Collection
from contextlib import suppress
from itertools import chain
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
from allsource.cli.transfer.stream_state.erased_timers import erasing_ended
from allsource.cli.transfer.stream_state.old_copies import (
    Original,
    cancel_copies,
    end_fired,
    possible_copies,
)
from allsource.cli.transfer.stream_state.reaches import ImportedEvents
from allsource.client import AppendResult, Client, NotFound, PendingTimer, Timer
from allsource.cluster.protocol.requests import AppendRequest
from allsource.storage.concurrency.tasks import for_each
from allsource.storage.model.appends.append_fields import UNDATED_US
from allsource.storage.model.command_keys import CommandKeys, check_rows
from allsource.storage.model.errors import (
    AccessDenied,
    InvalidRequest,
    Rejected,
    StreamDeleted,
    TimerFired,
    Unavailable,
)
from allsource.storage.model.labels import labels_of
from allsource.storage.model.partition import check_name, check_stream_id
from allsource.storage.model.printable import pluralize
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

_UNKNOWN_ORIGIN = (
    "allsource: the store keeps {} that the export lacks, such as {!r} of stream {!r}. If an older"
    " export of this source has set such a timer, its original may have ended. Look it up in the source,"
    " and cancel it if so; or continue that export, and import it"
)
_MAY_CANCEL_AGAIN = (
    "allsource: a consumer group that handles the imported events again may cancel or set"
    " timers of {}, such as {!r}, because {}. Start such a group at the end"
)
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
    if ended.commands:
        check_rows(ended.commands)
    return ended


class _History(NamedTuple):
    """A stream's line of ended timers."""

    request: FiredTimers
    reaches: tuple[ExportedReach, ...]
    place: Place
    commands: bytes


def _request_for(ended: EndedTimers, previous_line: _History | None) -> FiredTimers:
    """Convert a stream's line of ended timers to a request. An unchanged state gives an equal request,
    which the cluster recognizes as a retry."""
    request = FiredTimers(
        ended.stream,
        keys=ended.fired,
        former_keys=(),
        number=0,
        ended=ended.history,
        earlier=ended.earlier,
        cleared=ended.cleared,
        edition=ended.edition,
        omitted=ended.omitted,
        retired=ended.retired,
    )
    if previous_line is None:
        return request
    previous = previous_line.request
    if previous._replace(former_keys=(), number=0) == request:
        return previous
    fired = set(ended.fired)
    no_longer_fired = tuple(key for key in (*previous.former_keys, *previous.keys) if key not in fired)
    # `number` counts the changes, so that a return to an earlier state is not taken for a retry.
    return request._replace(former_keys=no_longer_fired[-FIRED_MAX:], number=previous.number + 1)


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
    parse = _ended_in if "ended_timers" in fields_of(record) else timer_in
    parse(record)


class _TimerLists:
    """Compares the lists of pending timers with which an export's runs end. If one run lists A and B, and
    the next lists B and C, then B and C are `pending`, and A is `gone`. Other input is a single list."""

    def __init__(self, *, is_export: bool) -> None:
        self.pending: dict[str, dict[str, tuple[PendingTimer, Place]]] = {}
        """By stream and name."""
        self.gone: dict[str, set[Original]] = {}
        """By stream."""
        self._superseded: dict[str, set[Original]] = {}
        """By stream, the timers of earlier lists. The next complete list shows which of them are gone."""
        self._is_export = is_export

    def add(self, timer: PendingTimer, place: Place) -> None:
        self.pending.setdefault(timer.stream, {})[timer.name] = timer, place

    def begin_list(self) -> None:
        if self._is_export:
            for stream in self.pending:
                self._superseded.setdefault(stream, set()).update(self._originals(stream))
            self.pending = {}

    def complete_list(self) -> None:
        for stream, superseded in self._superseded.items():
            if gone := superseded - self._originals(stream):
                self.gone.setdefault(stream, set()).update(gone)
        self._superseded = {}

    def pending_names(self, stream: str) -> Collection[str]:
        return self.pending.get(stream, {}).keys()

    def gone_without_successor(self, stream: str) -> set[Original]:
        return {
            timer for timer in self.gone.get(stream, ()) if timer.name not in self.pending_names(stream)
        }

    def _originals(self, stream: str) -> set[Original]:
        timers = self.pending.get(stream, {}).values()
        return {Original(timer.name, timer.due_us, timer.event.id) for timer, _ in timers}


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
        self._header = header
        self._lists = _TimerLists(is_export=self._in_export)
        self._events_before_list = 0
        self._histories: dict[str, _History] = {}
        """By stream, the latest one."""
        self._streams_by_id: dict[bytes, str] = {}
        """Detects two timers with one event id, which would count as fired together."""
        self._barriers: dict[int, Barrier] = {}
        """By source partition, its newest deletion record that may have erased timers."""
        self._timer_lines = self._history_lines = 0
        """The numbers of lines in the current section."""

    def add(self, record: Record, events: int) -> None:
        """Collect a line of either kind, which follows this many `events`. Raises `InvalidRequest`."""
        if "ended_timers" in fields_of(record):
            ended = _ended_in(record)
            request = _request_for(ended, self._histories.get(ended.stream))
            self._histories[ended.stream] = _History(
                request, ended.reaches, record.place, ended.commands or b""
            )
            self._history_lines += 1
            return
        timer = timer_in(record)
        # A copy keeps its original's event id, if that has the form which a cluster gives to timers.
        if self._in_export and may_be_timer_id(timer.event.id):
            stream = self._streams_by_id.setdefault(timer.event.id, timer.stream)
            if stream != timer.stream:
                raise InvalidRequest(
                    f"a timer of stream {stream!r} has the same event id; give this one a new id"
                )
        # A list begins with a section's first timer line, or with the first one after more events.
        if not self._timer_lines or events != self._events_before_list:
            self._lists.begin_list()
        self._events_before_list = events
        self._timer_lines += 1
        self._lists.add(timer, record.place)

    def section_end(self, end: SectionEnd) -> None:
        """Note which timers the run no longer lists. Raises `LinesMissing` for a wrong line count."""
        lines, self._timer_lines = self._timer_lines, 0
        history_lines, self._history_lines = self._history_lines, 0
        for expected, actual, what in (
            (end.timers, lines, ("timer", "timers")),
            (end.ended_timers_count, history_lines, ("line of ended timers", "lines of ended timers")),
        ):
            if expected != actual and not self._partial:
                raise LinesMissing(
                    f"this section of the export had {pluralize(expected, *what)}, but the input has"
                    f" {actual:,}. If you removed or added lines on purpose, pass --partial"
                )
        self._barriers = end.timer_barriers
        if not lines:
            self._lists.begin_list()
        if lines == end.timers and not end.continues:  # no line is missing, and the run ends here
            self._lists.complete_list()

    def streams(self) -> list[str]:
        """The streams in which the input leaves timers pending."""
        return list(self._lists.pending)

    def end(self, events: int) -> int:
        """The input has ended after this many events. Returns how many timers it leaves pending."""
        if events != self._events_before_list:  # later events have made the last list obsolete
            self._lists.begin_list()
        return sum(map(len, self._lists.pending.values()))

    async def store(self, client: Client, *, keep_times: bool = False, is_unordered: bool = False) -> None:
        """For each stream, cancel the copies whose originals are gone, store the history, and set the
        pending timers.

        With `keep_times`, storing a history does not advance its partition's time. `is_unordered` says that
        the events were not stored in their original order.
        """
        needs_partitions = self._histories or self._lists.gone or self._barriers
        partitions = len((await client.cluster())["partitions"]) if needs_partitions else 0
        destination = Destination(client, partitions)
        events = await self._events_of_reaches(destination, is_unordered=is_unordered)
        unlisted = await self._unlisted(client)
        streams = sorted({*self._lists.pending, *self._lists.gone, *self._histories})
        progress = ProgressLine("imported the timers of", "streams")

        async def store_stream(stream: str) -> None:
            if gone := self._lists.gone_without_successor(stream):
                await cancel_copies(client, stream, gone)
            if stream in self._histories:
                history = self._histories[stream]
                request = self._with_cancelled(history.request)._replace(source=self._source)
                # Cancel the unlisted timers whose originals have fired.
                request = await end_fired(client, request, unlisted.get(stream, ()))
                request = request._replace(reaches=events.reaches(history.reaches))
                await self._store_ended(destination, request, history, keep_times=keep_times)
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
        remaining = await self._unlisted(client) if unlisted else {}
        for stream, timers in unlisted.items():
            self.ended += len(set(timers).difference(remaining.get(stream, ())))
        if not self._partial:
            await self._warn_of_copies(destination, remaining)

    async def _set_pending(self, destination: Destination, stream: str) -> None:
        """Set the timers that the input leaves pending in a stream, and count them."""
        not_set = dict(self._lists.pending.get(stream, {}))
        to_set = await _not_fired(destination, stream, [timer for timer, _ in not_set.values()])
        # One append per timer, unless the stream could not remember that many appends.
        appends = [to_set] if len(to_set) > REQUESTS_MAX // 2 else [[timer] for timer in to_set]
        for timers in appends:
            try:
                for timer in await self._set_copies(destination.client, stream, timers):
                    self.set_count += 1
                    del not_set[timer.name]
            except StreamDeleted:
                self.skipped += len(not_set)
                return
            except Unavailable:
                raise
            except Rejected as error:
                _, place = not_set[timers[0].name]
                raise at_line(place, error) from None
        in_cluster = await destination.timers(stream) if not_set else {}
        for name, (timer, _) in not_set.items():
            if name in in_cluster and in_cluster[name].due_us == timer.due_us:
                self.known += 1
            else:
                self.outdated += 1

    async def _unlisted(self, client: Client) -> dict[str, list[PendingTimer]]:
        """For the streams in `_histories`, the cluster's pending timers that have no timer line."""
        found: dict[str, list[PendingTimer]] = {}
        if self._histories:
            async for timer in client.scan_timers():
                is_listed = timer.name in self._lists.pending_names(timer.stream)
                if timer.stream in self._histories and not is_listed:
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
        source_partitions = self._header.partitions if self._header else 0
        events = ImportedEvents(
            destination, has_same_partitions=destination.partitions == source_partitions
        )
        reaches = {stream: history.reaches for stream, history in self._histories.items()}
        await events.find(chain.from_iterable(reaches.values()))
        _warn_of_repeats(
            [stream for stream in reaches if not events.has(reaches[stream])],
            "the event that it handled last is not in the store, or cannot be read",
        )
        if is_unordered:
            _warn_of_repeats(
                [stream for stream in reaches if any(map(events.spans_partitions, reaches[stream]))],
                "--unordered has not kept the order between partitions",
            )
        return events

    def _with_cancelled(self, history: FiredTimers) -> FiredTimers:
        """Add the names that are neither fired nor pending as `cancelled`. That needs a whole export, in
        which no timer line is missing."""
        if self._partial or not self._in_export:
            return history
        fired_or_pending = {*history.keys, *map(key_of, self._lists.pending_names(history.stream))}
        # `history.ended` has an entry for the newest timer of each name, which begins with the name's key.
        keys = (entry[:KEY_BYTES] for entry in history.ended)
        return history._replace(cancelled=tuple(key for key in keys if key not in fired_or_pending))

    async def _store_ended(
        self, destination: Destination, ended: FiredTimers, line: _History, *, keep_times: bool
    ) -> None:
        """Send a stream's past timers, and the keys of its commands, to the cluster."""
        empty = AppendRequest((), timestamp_us=UNDATED_US if keep_times else None)
        requests = [empty._replace(fired_timers=ended)]
        if line.commands:
            requests.append(empty._replace(commands=CommandKeys(ended.stream, line.commands)))
        try:
            for request in requests:
                await destination.retrying(destination.client._append_reserved, request, CALL_S)
        except Rejected as error:
            raise at_line(line.place, error) from None

    async def _set_copies(
        self, client: Client, stream: str, timers: list[PendingTimer]
    ) -> list[PendingTimer]:
        """Set copies of the timers, and return those that were new. The append also cancels their names, so
        that the cluster reports the fired ones. If it reports fired or outdated timers, the append is
        repeated without them."""
        names = [timer.name for timer in timers]
        # An empty history, which only says where the timers come from, and how recent they are.
        origin = FiredTimers(
            stream, keys=(), former_keys=(), number=0, ended=(), earlier=b"", source=self._source
        )
        if stream in self._histories:
            history = self._histories[stream].request
            origin = origin._replace(cleared=history.cleared, edition=history.edition)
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
                if error.details.get("reason") != OLDER_EXPORT:
                    raise
                outdated = set(error.details["names"])  # they have ended or moved since the export
                timers = [each for each in timers if each.name not in outdated]
                names = [name for name in names if name not in outdated]
                continue
            return [] if result.duplicate else timers
        return []

    async def left_ended(self, destination: Destination, deleted: set[str]) -> dict[str, set[str]]:
        """For the report of `--undelete`: by `deleted` stream, the names of the input's timers that are not
        pending."""
        streams = {*self._lists.pending, *self._lists.gone}
        found: dict[str, set[str]] = {}

        async def examine(stream: str) -> None:
            names = {timer.name for timer in self._lists.gone.get(stream, ())}
            names.update(self._lists.pending_names(stream))
            if ended := names - (await destination.timers(stream)).keys():
                found[stream] = ended

        await for_each(streams & deleted, examine)
        return found


def _warn_of_repeats(streams: list[str], why: str) -> None:
    if streams:
        note(_MAY_CANCEL_AGAIN.format(pluralize(len(streams), "stream"), streams[0], why))


async def _not_fired(
    destination: Destination, stream: str, timers: list[PendingTimer]
) -> list[PendingTimer]:
    """The timers whose events the stream does not have yet. A later export can have brought such an event
    without the timer's history, if that export has no histories, or was imported without timers."""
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
    return await client._append_reserved(request, None)
