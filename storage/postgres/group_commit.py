"""Stores the appends of many callers with one statement, which can commit in the same round trip.

For each append, the statement locks the partition and calls `lock_for_append`, which sees the state as of
that lock. It writes the appends whose expectations hold, and returns the state. `decide` then derives each
result or rejection from that state, so one append's conflict does not affect another. Retries and deleted
streams need more lookups, and are left to `appending`.

A change of timers is decided in advance, from the stream's timer record and the append's time. The
statement then also requires that both are still valid.

A statement for several partitions skips those that are locked, so it cannot deadlock with another append.
If it meets any other lock, it fails after a brief wait, and each append gets a transaction of its own.
"""

import sys
from collections.abc import Sequence
from enum import Enum, auto
from typing import Any, NamedTuple

from allsource.storage.model.answers import AppendResult
from allsource.storage.model.appends.append import AppendRequest, may_change_timers
from allsource.storage.model.appends.append_fields import NO_OPTIONS, held_bytes, is_plain, options_of
from allsource.storage.model.appends.append_results import result_of
from allsource.storage.model.appends.decision import ExpectationFailed, decide
from allsource.storage.model.chunks import CheckedEvents
from allsource.storage.model.entry import Append, NewAppend, Place, StoredAppend
from allsource.storage.model.errors import Rejected
from allsource.storage.model.expected import ANY, EXISTS
from allsource.storage.model.partition import SYSTEM_PREFIX, tag_of
from allsource.storage.model.stream_names.groups import is_probe_mark
from allsource.storage.model.stream_names.snapshots import USUAL
from allsource.storage.model.timer_rules.timed_append import with_timers
from allsource.storage.model.timer_state.timer_records import timers_in
from allsource.storage.postgres import timers
from allsource.storage.postgres.appending import MARKS_WITHOUT_ROWS, LockedState, has_delay, marks_in
from allsource.storage.postgres.driver import Fetch
from allsource.storage.postgres.log_tables import HAS_LABELS
from allsource.storage.postgres.restores import SAME_TABLES
from allsource.storage.postgres.tables import rows_of

BYTES_MAX, ROWS_MAX = 64 << 10, 100
"""A larger append would delay the others."""

_LOCK = "SELECT partition_id FROM partitions WHERE partition_id = w.partition FOR NO KEY UPDATE SKIP LOCKED"
_APPENDS = f"""
WITH seen AS MATERIALIZED (
    SELECT w.*, last_position, greatest(last_timestamp_us, earliest_us) AS time_us,
           versions[1] AS version, tag_numbers[1] AS tag_number, known_position,
           known_position IS NULL AND versions[1] >= 0
               AND (expected IN ({ANY}, versions[1]) OR expected = {EXISTS} AND versions[1] > 0)
               AND expected_tag IN ({ANY}, tag_numbers[1])
               -- The first labels of a store also raise its format.
               AND (labels IS NULL OR (SELECT {HAS_LABELS} FROM store)) {{condition}} AS is_stored
    FROM unnest($1::integer[], $2::bigint[], $3::text[], $4::bigint[], $5::integer[], $6::bytea[],
                $7::text[], $8::bigint[], $9::text[]) WITH ORDINALITY
         AS w (partition, earliest_us, stream, expected, count, first_id,
               tag, expected_tag, labels, number),
         LATERAL ({_LOCK}) AS locked,
         lock_for_append(locked.partition_id, ARRAY[stream], ARRAY[encode(first_id, 'hex')::uuid],
                         array_remove(ARRAY[tag], NULL), NULL)
), accepted AS (
    SELECT *, timestamptz 'epoch' + time_us * interval '1 microsecond' AS moment FROM seen WHERE is_stored
), ended AS (
    UPDATE partitions SET last_position = accepted.last_position + count, last_timestamp_us = time_us
    FROM accepted WHERE partition_id = partition
), moved AS (
    INSERT INTO event_streams
        (stream_id, partition_id, current_version, watermark, expected_version, created_at, updated_at)
    SELECT stream, partition, version + count, version + count, CASE WHEN expected >= 0 THEN expected END,
           moment, moment
    FROM accepted
    ON CONFLICT (stream_id) DO UPDATE
    SET current_version = excluded.current_version, watermark = excluded.watermark,
        expected_version = excluded.expected_version, updated_at = excluded.updated_at
), stored AS (
    INSERT INTO events
        (id, stream_id, version, partition_id, position, tag, tag_number, event_type, payload, metadata,
         timestamp, encoding, data, metadata_bytes, append_position, part_count, labels)
    SELECT encode(id, 'hex')::uuid, stream, version + ordinal, partition, last_position + ordinal,
           tag, tag_number + ordinal, event_type,
           CASE WHEN data_fits THEN try_jsonb(data) END,
           CASE WHEN metadata_fits THEN try_jsonb(metadata) END,
           moment, encoding, data, metadata, last_position + 1, CASE WHEN ordinal = 1 THEN count END,
           CASE WHEN octet_length(data) + octet_length(metadata) + encoding > 0
                THEN string_to_array(labels, chr(10)) END
    FROM accepted JOIN unnest($10::integer[], $11::integer[], $12::bytea[], $13::text[], $14::bytea[],
                              $15::bytea[], $16::smallint[], $17::boolean[], $18::boolean[])
         AS e (number, ordinal, id, event_type, data, metadata, encoding, data_fits, metadata_fits)
         USING (number)
){{writes}}
SELECT number, is_stored, last_position, time_us, version, tag_number, known_position FROM seen
WHERE {SAME_TABLES}
"""
_EVENTS = _APPENDS.format(condition="", writes="")
# The row lock reads the newest version of a record. One that was inserted after the statement's snapshot
# violates the primary key instead.
_EVENTS_AND_TIMERS = _APPENDS.format(
    condition=f"""
        AND ($20::bytea[])[number] IS NOT NULL AND last_timestamp_us <= earliest_us
        AND (SELECT {HAS_LABELS} FROM store)
        AND ($19::bytea[])[number] IS NOT DISTINCT FROM (
            SELECT record FROM timers WHERE stream_id = stream FOR NO KEY UPDATE SKIP LOCKED)""",
    writes=f""", records AS (
        SELECT stream, queued_us, record, time_us, last_position + 1 AS position, old_record
        FROM accepted JOIN unnest($19, $20, $21::bigint[]) WITH ORDINALITY
             AS t (old_record, record, queued_us, number) USING (number)
    ), inserted AS (
        {timers.INSERT} SELECT stream, queued_us, record, time_us, position
        FROM records WHERE old_record IS NULL
    ), replaced AS (
        {timers.INSERT} SELECT stream, queued_us, record, time_us, position
        FROM records WHERE old_record IS NOT NULL {timers.OR_REPLACE}
    )""",
)
_TIMER_RECORDS = f"""
    SELECT stream_id, CASE WHEN octet_length(record) <= {BYTES_MAX} THEN record END, append_position
    FROM timers WHERE stream_id = ANY ($1::text[])
"""
_MARKS = f"""
WITH seen AS MATERIALIZED (
    SELECT w.*, last_position, greatest(last_timestamp_us, earliest_us) AS time_us,
           mark_positions, mark_generations, mark_append_positions, NOT EXISTS (
               SELECT FROM unnest(mark_positions, mark_generations,
                                  ($6::bigint[])[low:high], ($7::bigint[])[low:high])
                           AS m (old_position, old_generation, new_position, new_generation)
               WHERE (old_generation, old_position) >= (new_generation, new_position)) AS is_stored
    FROM unnest($1::integer[], $2::bigint[], $3::integer[], $4::integer[]) WITH ORDINALITY
         AS w (partition, earliest_us, low, high, number),
         LATERAL ({_LOCK}) AS locked,
         lock_for_append(locked.partition_id, NULL, NULL, NULL, ($5::text[])[low:high])
), ended AS (
    UPDATE partitions
    SET last_timestamp_us = (SELECT max(time_us) FROM seen WHERE is_stored AND partition = partition_id)
    WHERE partition_id = ANY (ARRAY(SELECT partition FROM seen WHERE is_stored))
), marked AS (
    INSERT INTO marks (partition_id, name, position, generation, append_position)
    SELECT partition, mark.*, last_position + 1
    FROM seen, unnest($5[low:high], $6[low:high], $7[low:high]) AS mark WHERE is_stored
    ON CONFLICT (partition_id, name) DO UPDATE
    SET position = excluded.position, generation = excluded.generation,
        append_position = excluded.append_position
)
SELECT number, is_stored, last_position, time_us, mark_positions, mark_generations, mark_append_positions
FROM seen WHERE {SAME_TABLES}
"""


class Deferred(Enum):
    """Why an append was neither stored nor rejected."""

    LOCKED = auto()
    NEEDS_TRANSACTION = auto()


Verdict = AppendResult | Rejected | Deferred


class SmallAppend(NamedTuple):
    """An append that `can_share`, and the result of `check_append`."""

    partition: int
    request: AppendRequest
    checked: Sequence[CheckedEvents]
    after_us: int

    @property
    def statement(self) -> str:
        """The statement that stores it."""
        if not self.request.parts:
            return _MARKS
        return _EVENTS_AND_TIMERS if may_change_timers(self.request) else _EVENTS

    def earliest_us(self, now_us: int) -> int:
        """Its timestamp, unless its partition has a later one."""
        return max(now_us, self.after_us + 1)


class KnownTimers(NamedTuple):
    """What a decision on timers needs to know."""

    records: dict[str, tuple[bytes | None, int]]
    """By stream, its record and the position of that record's append. A large record is None."""
    server_us: int
    """See `Appending.server_us`."""


async def read_timers(fetch: Fetch, appends: Sequence[SmallAppend], server_us: int) -> KnownTimers:
    """Read the timer records of the appends' streams, without a lock."""
    rows = await fetch(_TIMER_RECORDS, [each.request.parts[0].stream for each in appends])
    return KnownTimers({stream: (record, position) for stream, record, position in rows}, server_us)


def can_share(request: AppendRequest) -> bool:
    """Whether the append has only a few marks, or a few events and timers for one application stream."""
    if not request.parts:
        return (
            0 < len(request.marks) <= ROWS_MAX
            and not any(mark.name.startswith(MARKS_WITHOUT_ROWS) for mark in request.marks)
            # A probe must meet the table locks that block events, and `_MARKS` does not take those.
            and not is_probe_mark(request.marks[0].name)
            and options_of(request._replace(marks=(), marks_history=None)) == NO_OPTIONS
        )
    stream, _, chunks = request.parts[0]
    if request.timers or request.cancelled_timers:
        is_batch = request.cause is not None and request.cause.is_batch
        if is_batch or request.timer_streams() != [stream] or held_bytes(request) > BYTES_MAX:
            return False
        request = request._replace(timers=(), cancelled_timers=(), cause=None)
    return (
        (is_plain(request) or is_plain(request._replace(expected_tag=ANY, labels=())))
        and not stream.startswith(SYSTEM_PREFIX)
        and USUAL not in stream  # the engine removes the snapshots that this one supersedes (rule 161)
        and sum([chunk.raw_size for chunk in chunks]) <= BYTES_MAX
        and sum([chunk.count for chunk in chunks]) <= ROWS_MAX
    )


async def store_all(
    connection: Any,
    appends: Sequence[SmallAppend],
    now_us: int,
    history: int,
    known: KnownTimers | None = None,
    *,
    wait_s: float | None,
) -> list[Verdict]:
    """Run the appends' common statement, either for events of different partitions or for different marks.
    Changes of timers need `known`. With `wait_s`, it waits that long for the lock, and all appends must
    have the same partition."""
    if any(each.request.marks_history not in (None, history) for each in appends):
        return [Deferred.NEEDS_TRANSACTION] * len(appends)
    statement, arguments = appends[0].statement, _arguments(appends, now_us)
    if known is not None:
        arguments += zip(*[_timer_change(each, known, now_us) for each in appends], strict=True)
    rows = await connection.fetch(statement if wait_s is None else _waiting(statement, wait_s), *arguments)
    verdicts: list[Verdict] = [Deferred.LOCKED] * len(appends)
    for number, *row in rows:
        verdicts[number - 1] = _verdict(appends[number - 1], row, history)
    return verdicts


def _waiting(statement: str, wait_s: float) -> str:
    """The statement sets its own timeout, because a transaction would hold the lock for a round trip."""
    is_set = f"set_config('lock_timeout', '{int(wait_s * 1000)}', true) IS NOT NULL"
    return statement.replace(_LOCK, _LOCK.replace("WHERE", f"WHERE {is_set} AND")).replace(
        " SKIP LOCKED", ""
    )


def _arguments(appends: Sequence[SmallAppend], now_us: int) -> list[Sequence[Any]]:
    """The columns of the appends, and then those of their events or marks."""
    headers: list[tuple[Any, ...]] = []
    items: list[tuple[Any, ...]] = []
    for number, append in enumerate(appends, 1):
        partition, request, checked, _ = append
        common = partition, append.earliest_us(now_us)
        if request.parts:
            (stream, expected, chunks), (count, first_id, _) = request.parts[0], checked[0]
            labels = "\n".join(request.labels[0]) if request.labels else ""
            tag = tag_of(stream) or None, request.expected_tag
            headers.append((*common, stream, expected, count, first_id, *tag, labels or None))
            items += [(number, ordinal, *event) for ordinal, event in enumerate(rows_of(chunks), 1)]
        else:
            headers.append((*common, len(items) + 1, len(items) + len(request.marks)))
            items += request.marks
    return [*zip(*headers, strict=True), *zip(*items, strict=True)]


class _TimerChange(NamedTuple):
    old_record: bytes | None = None
    record: bytes | None = None
    """None leaves the append to a transaction."""
    queued_us: int | None = None


def _timer_change(append: SmallAppend, known: KnownTimers, now_us: int) -> _TimerChange:
    """What the append does to its stream's timers, provided that its events are accepted."""
    request, stream = append.request, append.request.parts[0].stream
    state, old_record = LockedState({stream: 0}, None, {}, {}), None
    if stream in known.records:
        old_record, position = known.records[stream]
        if old_record is None:
            return _TimerChange()
        state.timer_records[stream] = timers_in(old_record), Place(position, 0)
    now_us = max(append.earliest_us(now_us), known.server_us if has_delay(request) else 0)
    decision = with_timers(request, NewAppend(Append(()), ()), state, now_us, sys.maxsize)
    if not (isinstance(decision, NewAppend) and decision.append.timers):
        return _TimerChange()
    record = decision.append.timers[0].content
    return _TimerChange(old_record, record, timers_in(record).queued_us or None)


def _verdict(append: SmallAppend, row: Sequence[Any], history: int) -> Verdict:
    request, (is_stored, last_position, time_us, *found) = append.request, row
    if request.parts:
        stream, (version, tag_number, known_position) = request.parts[0].stream, found
        if known_position is not None or version < 0:
            return Deferred.NEEDS_TRANSACTION
        state = LockedState({stream: version}, None, {tag_of(stream): tag_number}, {})
    else:
        marks = marks_in([mark.name for mark in request.marks], *found)
        state = LockedState({}, None, {}, marks, history_id=history)
    decision = decide(request, append.checked, state)
    if not is_stored:
        return decision.error if isinstance(decision, ExpectationFailed) else Deferred.NEEDS_TRANSACTION
    assert isinstance(decision, NewAppend), "the statement stores only what `decide` accepts"
    stored = StoredAppend(append.partition, 0, last_position + 1, decision.append.parts, time_us)
    return result_of(stored, duplicate=False)
