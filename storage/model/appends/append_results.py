"""What the writer of an append is told: the result of a stored append or of its retry, and whether a
rejection is final.

A writer times out, and sends its append again. `decide` finds a known event id, and `result_of_retry`
compares the request with the stored append. The same events get the original result, and others a conflict.
The comparison unpacks each event to the tuple `(id, type, data, metadata, encoding)`.

A retry can arrive after a deletion. An erased event keeps its id and type. A truncation removes a part's
first events, and the part keeps only its count, its types and its first id (rule 112).
"""

from collections.abc import Sequence

from allsource.storage.model.answers import AppendedStream, AppendResult
from allsource.storage.model.appends.append import AppendPart, AppendRequest
from allsource.storage.model.chunks import (
    Chunk,
    PackedEvent,
    pack_chunks,
    same_content,
    unpack_chunks,
)
from allsource.storage.model.deletion.deletions import command_in, record_of
from allsource.storage.model.deletion.stored_errors import without_error
from allsource.storage.model.entry import Part, StoredAppend
from allsource.storage.model.errors import (
    AllsourceError,
    ConditionFailed,
    EventIdConflict,
    MarkRefused,
    OutcomeUnknown,
    WrongExpectedTag,
    WrongExpectedVersion,
)
from allsource.storage.model.events import JSON
from allsource.storage.model.expected import NEVER_MET
from allsource.storage.model.packing import new_tuple
from allsource.storage.model.part_labels import may_have_had, repeats_labels
from allsource.storage.model.partition import DELETIONS, GROUPS, POLICY_STREAM, tag_of


def result_of(stored: StoredAppend, *, duplicate: bool) -> AppendResult:
    """The result of a stored append. It lists each stream once, in order of first appearance."""
    position, parts = stored.first_position, stored.parts
    if len(parts) == 1:  # the common case
        part = parts[0]
        count, tag_number = part.count, part.first_tag_number
        streams: tuple[AppendedStream, ...] = (
            new_tuple(AppendedStream, (part.stream, part.first_version, part.first_version + count - 1)),
        )
        # The tag number of the last event. It stays 0 for a stream without a {tag}.
        tag_number += count - 1 if tag_number else 0
    else:
        count = sum([part.count for part in parts])
        streams, tag_number = _streams_of(parts), _last_tag_number(parts, count)
    last = position + count - 1
    result = new_tuple(
        AppendResult, (stored.partition, stored.index, position, last, streams, duplicate, tag_number)
    )
    result.timestamp_us = stored.timestamp_us
    return result


def _streams_of(parts: Sequence[Part]) -> tuple[AppendedStream, ...]:
    firsts = {part.stream: part.first_version for part in reversed(parts)}
    lasts = {part.stream: part for part in parts}
    return tuple([AppendedStream(name, firsts[name], last.last_version) for name, last in lasts.items()])


def _last_tag_number(parts: Sequence[Part], count: int) -> int:
    """The number of the last of these `count` events under their streams' {tag}; 0 if they share none."""
    if not parts or not parts[0].first_tag_number:
        return 0
    if len({tag_of(stream) for stream in {part.stream for part in parts}}) > 1:
        return 0
    return min([part.first_tag_number for part in parts]) + count - 1


def result_of_retry(
    request: AppendRequest,
    stored: StoredAppend,
    content: Sequence[Sequence[Chunk]],
    unmade: EventIdConflict | None = None,
) -> AppendResult | EventIdConflict:
    """The outcome of an append that uses event ids of the `stored` append. `content` holds the chunks of
    each stored part. After a deletion, they may lack the part's first events, or all of them.

    A retry gets the original result. It must have exactly the same events and labels; the order of its
    streams, labels and marks does not matter. With `compares_data`, metadata and labels are not compared.
    Deleted and erased events are compared by what is left of them: no digest of their data is kept, because
    the data could be guessed from it. Raises `Corrupt` if the stored data is corrupt.

    `unmade` is the error to return if the stored append lacks some of the request's timer changes.
    """
    if not request.parts:
        # The request has no events, so its result lists no parts.
        marks = StoredAppend(stored.partition, stored.index, stored.first_position, (), stored.timestamp_us)
        return result_of(marks, duplicate=True)
    parts = request.parts
    compares_data = request.compares_data and not parts[0].stream.startswith(DELETIONS)
    labels: Sequence[Sequence[str]] = request.labels or [() for _ in parts]
    if _is_retry(parts, labels, stored, content, compares_data):
        return unmade or result_of(stored, duplicate=True)
    repeated = _repeated_parts(parts, labels, stored, content, compares_data)
    conflict = _conflict(parts, stored, repeated, compares_data)
    # If a longer batch has stored all these events, it has also made newer timer changes. Without a cause,
    # nothing would keep this request's changes from replacing those, so the conflict does not list them.
    if request.cause is None and len(repeated) == len(parts):
        return conflict
    return unmade or conflict


def _is_retry(
    parts: Sequence[AppendPart],
    labels: Sequence[Sequence[str]],
    stored: StoredAppend,
    content: Sequence[Sequence[Chunk]],
    compares_data: bool,
) -> bool:
    original = _by_stream([part.stream for part in stored.parts], content)
    wanted = _by_stream([part.stream for part in parts], [part.chunks for part in parts])
    counts = [sum([chunk.count for chunk in part.chunks]) for part in parts]
    labelled = [(parts[at].stream, counts[at], labels[at]) for at in range(len(parts))]
    if original.keys() != wanted.keys():
        return False
    if not compares_data and not repeats_labels(labelled, stored.parts, content):
        return False
    kept = sum([chunk.count for chunks in content for chunk in chunks])
    is_intact = kept == sum([part.count for part in stored.parts])
    if is_intact and all(same_content(original[stream], chunks) for stream, chunks in wanted.items()):
        return True
    return _matches_what_is_left(wanted, stored.parts, content, compares_data)


def _matches_what_is_left(
    wanted: dict[str, list[Chunk]],
    parts: Sequence[Part],
    content: Sequence[Sequence[Chunk]],
    compares_data: bool,
) -> bool:
    """Whether the `wanted` events repeat the stored parts, although their bytes differ."""
    unmatched = {stream: unpack_chunks(chunks) for stream, chunks in wanted.items()}
    for part, chunks in zip(parts, content, strict=True):
        events = unmatched[part.stream][: part.count]
        del unmatched[part.stream][: part.count]
        if len(events) != part.count or _id_of(events[0]) != part.first_id:
            return False
        if part.types and set(part.types) != {_type_of(event) for event in events}:
            return False
        kept = unpack_chunks(chunks)
        for event, stored in zip(events[part.count - len(kept) :], kept, strict=True):
            if not _is_stored_as(part.stream, event, stored, compares_data):
                return False
    return not any(unmatched.values())


def _is_stored_as(stream: str, event: PackedEvent, stored: PackedEvent, compares_data: bool) -> bool:
    """Whether `stored` is this event, possibly erased, or the record of this deletion."""
    event_id, event_type, data, metadata, encoding = event
    stored_id, _, stored_data, stored_metadata, _ = stored
    if stream.startswith(DELETIONS):
        command = command_in(pack_chunks([event], compress=False))
        # `record_of` returns `(command, state)`.
        return event_id == stored_id and command.as_recorded() == record_of(stored_data, stored_metadata)[0]
    if compares_data and stored == (event_id, event_type, data, stored_metadata, encoding):
        return True
    # The data of a consumer group's event can hold an error text, which may have been erased since.
    if stream.startswith(GROUPS) and stored_data != data:
        event = event_id, event_type, without_error(event_type, data), metadata, encoding
    return stored in (event, _erased(event))


def _conflict(
    parts: Sequence[AppendPart], stored: StoredAppend, repeated: list[list[int]], compares_data: bool
) -> EventIdConflict:
    """The error for an append that is no retry. Its details say which events are stored, and where."""
    conflict = EventIdConflict(
        f"the event ids of this append are already stored in partition {stored.partition}, position "
        f"{stored.first_position}, with other content. A retry must repeat the same events"
        f"{'' if compares_data else ' with the same labels'}, and no others; a new append needs new event"
        " ids",
        partition=stored.partition,
        first_position=stored.first_position,
    )
    if repeated:
        conflict.details.update(stored=repeated, index=stored.index, timestamp_us=stored.timestamp_us)
        if len(parts) == 1:  # tells an import up to which version the stored append had its events
            ends = [part.last_version for part in stored.parts if part.stream == parts[0].stream]
            conflict.details["last_version"] = max(ends)
    elif (part := _part_begun_by_erased(parts, stored)) is not None:
        conflict.details.update(
            first_version=part.first_version,
            last_version=part.last_version,
            timestamp_us=stored.timestamp_us,
        )
    return conflict


def _part_begun_by_erased(parts: Sequence[AppendPart], stored: StoredAppend) -> Part | None:
    """If the request is a single erased event, as from an import, the stored part that begins with its id.
    Only the id is compared, because the log keeps the original data and labels until scavenging."""
    if [chunk.count for part in parts for chunk in part.chunks] != [1]:
        return None
    (event,) = unpack_chunks(parts[0].chunks)
    if event == _erased(event):
        for part in stored.parts:
            if part.stream == parts[0].stream and part.first_id == _id_of(event):
                return part
    return None


def _repeated_parts(
    parts: Sequence[AppendPart],
    labels: Sequence[Sequence[str]],
    stored: StoredAppend,
    content: Sequence[Sequence[Chunk]],
    compares_data: bool,
) -> list[list[int]]:
    """`[part number, version, position, tag number]` for each single-event part that the stored append also
    contains. A client uses these to resend only the other parts."""
    if parts[0].stream.startswith(DELETIONS):
        return []
    wanted: dict[bytes, tuple[int, PackedEvent]] = {}  # by event id: the part number and the event
    for number, part in enumerate(parts):
        if len(part.chunks) == 1 and part.chunks[0].count == 1:
            event = unpack_chunks(part.chunks)[0]
            wanted[_id_of(event)] = number, event
    if not wanted:
        return []
    repeated: list[list[int]] = []
    position = stored.first_position
    for stored_part, chunks in zip(stored.parts, content, strict=True):
        stream, kept = stored_part.stream, unpack_chunks(chunks)
        deleted = stored_part.count - len(kept)
        by_offset = list(enumerate(kept, deleted))
        if deleted > 0 and stored_part.first_id in wanted:
            by_offset = list(enumerate(_deleted_events(stored_part, deleted, parts, wanted))) + by_offset
        for offset, stored_event in by_offset:
            if _id_of(stored_event) not in wanted:
                continue
            number, event = wanted[_id_of(stored_event)]
            is_same_stream = parts[number].stream == stream
            is_same = is_same_stream and _is_stored_as(stream, event, stored_event, compares_data)
            # `may_have_had`: the stored part has these labels, or may have lost them along with its data.
            if is_same and (compares_data or may_have_had(stored_part, kept, labels[number])):
                tag_number = stored_part.first_tag_number + offset if stored_part.first_tag_number else 0
                repeated.append([number, stored_part.first_version + offset, position + offset, tag_number])
        position += stored_part.count
    return repeated


def _deleted_events(
    stored: Part, count: int, parts: Sequence[AppendPart], wanted: dict[bytes, tuple[int, PackedEvent]]
) -> list[PackedEvent]:
    """Reconstruct a part's `count` deleted events, without data. The log has only the first one's id. The
    request's next events for the stream stand in for the others, if their number and types fit."""
    first_number, requested = wanted[stored.first_id]
    first_type = stored.types[0] if stored.types else _type_of(requested)
    first: list[PackedEvent] = [(stored.first_id, first_type, b"", b"", JSON)]
    if count == 1:
        return first
    following = [
        event
        for number, event in wanted.values()
        if number > first_number and parts[number].stream == stored.stream
    ][: count - 1]
    if len(following) < count - 1 or any(_type_of(event) not in stored.types for event in following):
        return first
    return first + [_erased(event) for event in following]


def _id_of(event: PackedEvent) -> bytes:
    return event[0]


def _type_of(event: PackedEvent) -> str:
    return event[1]


def _erased(event: PackedEvent) -> PackedEvent:
    return _id_of(event), _type_of(event), b"", b"", JSON


def _by_stream(streams: Sequence[str], content: Sequence[Sequence[Chunk]]) -> dict[str, list[Chunk]]:
    """The chunks of each stream, in order; a stream may have several parts."""
    by_stream: dict[str, list[Chunk]] = {}
    for stream, chunks in zip(streams, content, strict=True):
        by_stream.setdefault(stream, []).extend(chunks)
    return by_stream


def settles(error: AllsourceError, request: object) -> bool:
    """Whether the leader's rejection also proves that no earlier attempt has succeeded or ever will.

    An attempt that did succeed is recognized by its event ids before any other check. The exception is an
    append without events: it has no ids, and its marks and the streams that it checks may have advanced
    since.
    """
    has_no_ids = isinstance(request, AppendRequest) and not request.parts
    return not has_no_ids and is_permanent(error, request)


def is_permanent(error: AllsourceError, request: object) -> bool:
    """Whether every later attempt is rejected too, such as a delayed duplicate of this request.

    That is so if the request:

    - expects a version or tag number that has been passed, or is never reached;
    - has a condition that an event matches, or that names another history;
    - moves a mark backward; or
    - uses ids that belong to other content.
    """
    if isinstance(error, ConditionFailed):
        # "number" names a matching event, and "history" shows a restore or a recovery since the writer's
        # read. Without either, the tag has not reached the condition's `after` yet, but still can.
        return "number" in error.details or "history" in error.details
    if isinstance(error, WrongExpectedVersion | WrongExpectedTag):
        expected, actual = error.details.get("expected"), error.details.get("actual")
        if expected == "no_stream":
            expected = 0
        is_passed = isinstance(expected, int) and isinstance(actual, int) and expected < actual
        return is_passed or expected == NEVER_MET
    if isinstance(error, MarkRefused):
        return isinstance(request, AppendRequest)
    return isinstance(error, EventIdConflict)


def advice_in_doubt(request: object) -> str:
    """What to do about a request whose outcome is unknown. A deletion and a change of the policies travel
    as appends, but their callers have no event ids."""
    stream = request.parts[0].stream if isinstance(request, AppendRequest) and request.parts else ""
    if stream.startswith(DELETIONS):
        return "read the stream, and repeat the deletion or erasure if it is missing"
    if stream == POLICY_STREAM:
        return "list the retention policies, and repeat the change if it is missing"
    return "retry with the same event ids"


def unknown_because(error: AllsourceError, request: object = None) -> OutcomeUnknown:
    """The `OutcomeUnknown` for an append in doubt whose retry failed with `error`."""
    if isinstance(error, OutcomeUnknown):
        return error
    return OutcomeUnknown(
        f"an earlier attempt may have been stored, and the retry failed: {error.message}; "
        f"{advice_in_doubt(request)}",
        reason=error.code,
    )
