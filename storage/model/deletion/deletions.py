"""Logical deletion: the commands, the state that they leave, and how that state is stored.

A deletion is an append of one event to its partition's *deletion stream* (rule 101).

* The event's data is the `Deletion` command, as the caller sent it.
* The event's metadata is the stream's resulting `DeletionState`, which the leader adds (rule 102). It omits
  what earlier records have archived (rule 104).
* The same append moves the mark `mark_name(stream)`. The index of marks then finds a stream's newest record
  as of any log index (`state_at`).

An import's command can first *skip* versions that this cluster never had (rule 106).

Readers apply the state to whatever the log still holds (rule 103). `scavenge` removes the bytes later.

A *deleted* event is no longer returned. An *erased* one is returned without data and metadata. A *mark* is
a named, indexed number in a partition, called its `position`. To *archive* erased versions is to move them
from the state into bitmaps in marks, which keeps later records small.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import lru_cache, partial
from hashlib import sha256
from operator import itemgetter
from typing import Annotated, Literal, Protocol

import msgspec

from allsource.storage.model.answers import Removals, StreamInfo, with_removals
from allsource.storage.model.arguments import NUMBER_MAX, describe_value, flag, whole_number
from allsource.storage.model.chunks import PLAIN, ZSTD, Chunk, pack_chunks, unpack_chunk
from allsource.storage.model.deletion import erasure_archive
from allsource.storage.model.deletion.erasure_archive import (
    BLOCK_VERSIONS,
    BLOCKS_MAX,
    Bitmaps,
    block_count,
    masks,
)
from allsource.storage.model.deletion.stored_errors import without_error
from allsource.storage.model.entry import Entry, Mark
from allsource.storage.model.errors import Corrupt, InvalidRequest, NotFound, StreamDeleted, TooLarge
from allsource.storage.model.events import JSON
from allsource.storage.model.expected import ANY, EXISTS, Expectation, parse_expected
from allsource.storage.model.labels import Labels
from allsource.storage.model.log import MarkAt, StreamHead
from allsource.storage.model.lookups import STEP_WORK, Lookups
from allsource.storage.model.partition import (
    DELETION_MARKS,
    DELETIONS,
    GROUPS,
    SYSTEM_PREFIX,
    check_stream_id,
    deletions_stream,
    is_system_stream,
    is_unlisted,
)
from allsource.storage.model.recent import Recent

RANGES_MAX = 1000
"""The most ranges of consecutive versions in one command. A state with more archives some."""
_STATE_RANGES_MAX = 10 * RANGES_MAX
"""Bounds the size of a record. Only ranges that are too long to be archived can reach it."""
COMMAND_BYTES_MAX = 64 << 10
TYPES = {"truncate": "$StreamTruncated", "delete": "$StreamDeleted", "erase": "$EventsErased"}
"""The event type of each operation's record."""
ERASURE_MARKS = "import:erased/"
"""The prefix of the marks that record erasures which may have missed deleted events."""
LABEL_ERASURE_MARK = f"{ERASURE_MARKS}by-label"
"""In partition 0, its position is the time of the last erasure by label, for `import --undelete`."""
SKIP_MAX = 10**18
"""The highest version to which a stream can skip. It leaves room below `entry.NUMBERS_END`."""
_CACHED_STATES = 2048
_CACHED_BLOCKS = 64
_CACHED_RECORD_BYTES = 512 << 10
_STATE_OVERHEAD = 48
"""The approximate memory of a cached state, besides its bytes."""
_ENTRY_OVERHEAD = 256
"""The same for an entry's list of states."""
_WORK_PER_RECORD_BYTE = 10
_MARK_WORK = 2 << 10
_RECORD_WORK = 8 << 10
"""What it costs to look for a mark, and to find and decode a record, in the unit of `Lookups.work`."""

_Version = Annotated[int, msgspec.Meta(ge=1, le=NUMBER_MAX)]
Ranges = tuple[tuple[_Version, _Version], ...]
"""Inclusive ranges of versions."""


class Deletion(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A command to remove events of one stream. `truncation`, `deletion` and `erasure` create it."""

    operation: Literal["truncate", "delete", "erase"]
    stream: str
    expected: Annotated[int, msgspec.Meta(ge=EXISTS, le=NUMBER_MAX)] = ANY
    before: _Version = 1
    """For `truncate`: the first version that stays."""
    forever: bool = False
    """For `delete`: whether the stream can never be reopened."""
    versions: Annotated[Ranges, msgspec.Meta(max_length=RANGES_MAX)] = ()
    """For `erase`: the versions to erase. Empty means all."""
    skip_to: Annotated[int, msgspec.Meta(ge=0, le=SKIP_MAX)] = 0
    """For an import's `truncate` or `delete`: the version to which a shorter stream advances first."""
    deleted_at: Annotated[int, msgspec.Meta(ge=0, le=NUMBER_MAX)] = 0
    """For an import's `truncate`: the version at which the original stream was deleted and reopened."""
    timer_labels: Labels = ()
    """Also cancel the stream's timers that have all these labels."""
    by_retention: bool = False
    """For `truncate`: retention has sent it, and no user (rule 109)."""

    @property
    def cancels_timers(self) -> bool:
        """Whether it cancels all timers of the stream, as the deletion or erasure of a whole stream does
        (rule 125)."""
        return self.operation == "delete" or (self.operation == "erase" and not self.versions)

    @property
    def only_truncates(self) -> bool:
        """Whether it is a truncation of events. A truncation before version 1 concerns only timers."""
        return self.operation == "truncate" and self.before > 1

    @property
    def deletes_events(self) -> bool:
        """Whether it is a `delete`, or a truncation of events."""
        return self.operation == "delete" or self.only_truncates

    @property
    def is_timer_barrier(self) -> bool:
        """Whether it is a `timer_barrier`."""
        return self.stream.startswith(DELETIONS) and self == Deletion("truncate", self.stream)

    def as_recorded(self) -> Deletion:
        """The command as its record holds it: without the last four fields, so that release 0.3 can still
        decode it. Their effect is stored in the state and with the stream's timers."""
        return msgspec.structs.replace(self, skip_to=0, deleted_at=0, timer_labels=(), by_retention=False)

    def encode(self) -> bytes:
        """The command as JSON."""
        return msgspec.json.encode(self)


class DeletionState(msgspec.Struct, frozen=True, omit_defaults=True):
    """The combined effect of all deletions of one stream."""

    first_version: _Version = 1
    """The events below this version are deleted."""
    deleted_at: int = 0
    """The version at which the whole stream was last deleted, or 0. A later append reopens the stream."""
    forever: bool = False
    erased: Ranges = ()
    """The erased versions from `first_version` on: ascending, and neither overlapping nor adjacent. What
    earlier records have archived is missing."""
    archived: Ranges = ()
    """Those of the `erased` ranges that this record archives."""
    archived_before: int = 0
    """How many versions earlier records have archived. It counts a version again if it is erased again."""
    errors_only: bool = False
    """Whether an erased event loses only its error (`stored_errors`), as in the streams of a group."""
    remembered_from_us: int = 0
    """The deduplication window, in which deleted ids still identify retries, begins no earlier than this.
    An import sets it if it backdates the record (rule 134)."""
    is_barrier: bool = False
    """Whether the record is a `timer_barrier`."""
    expired_from: int = 0
    """In a record of retention, the version from which retention alone has deleted the events.
    0 in any other record. Release 0.8 ignores the field, and never writes it."""
    by_user: bool | None = None
    """In the record of a `delete` or a truncation of events, whether a user has deleted anything with it.
    None in any other record, and in those of releases up to 0.8 (rule 109)."""

    @property
    def by_retention(self) -> bool:
        """Whether the record is known to be retention's."""
        return self.expired_from > 0

    @property
    def is_notice(self) -> bool:
        """Whether subscribers get the record as a notice: it concerns a user's stream."""
        return not (self.errors_only or self.is_barrier)

    @property
    def removals(self) -> Removals:
        """The summary of the state."""
        summary = Removals.of(self.first_version, self.deleted_at, self.erased)
        return summary._replace(erased=min(NUMBER_MAX, summary.erased + self.archived_before))

    def with_archive(self, bitmaps: Bitmaps) -> DeletionState:
        """The state whose `blanks` and `blanks_all` also know the archived versions."""
        if not self.archived_before:
            return self
        return _WithArchive(*msgspec.structs.astuple(self), bitmaps=lru_cache(_CACHED_BLOCKS)(bitmaps))

    def with_erased(self, earlier: Iterable[tuple[int, int]]) -> DeletionState:
        """The state with these ranges added to `erased`, and without an archive."""
        erased = _from_version(merged([*self.erased, *earlier]), self.first_version)
        return DeletionState(self.first_version, self.deleted_at, self.forever, erased)

    def encode(self) -> bytes:
        """The state as JSON."""
        return msgspec.json.encode(self)

    def head_version(self, version: int) -> int:
        """The stream's newest `version`, negated if the stream is deleted. Appends are decided on this
        value."""
        return -version if version <= self.deleted_at else version

    def check_readable(self, stream: str, version: int) -> None:
        """Raise `StreamDeleted` or `NotFound` if the stream, whose newest version is given, is deleted."""
        if self.forever:
            raise StreamDeleted(stream)
        if version <= self.deleted_at:
            raise NotFound(f"no stream {stream!r}: it was deleted", stream=stream, deleted_at=version)

    def described(self, info: StreamInfo) -> StreamInfo:
        """The stream's metadata with its first version and its removals."""
        return with_removals(info, self.removals)

    def blanks(self, first: int, last: int) -> bool:
        """Whether any version from `first` to `last` is deleted or erased."""
        if first < self.first_version:
            return True
        at = bisect_left(self.erased, first, key=itemgetter(1))  # skips the ranges that end earlier
        return at < len(self.erased) and self.erased[at][0] <= last

    def blanks_all(self, first: int, last: int) -> bool:
        """Whether every version from `first` to `last` is deleted or erased."""
        first = max(first, self.first_version)
        at = bisect_left(self.erased, last, key=itemgetter(1))
        return first > last or (at < len(self.erased) and self.erased[at][0] <= first)

    def blanked(self, chunk: Chunk, first_version: int, *, may_grow: bool = True) -> Chunk:
        """The chunk without the data and metadata of its deleted and erased events. Returns `chunk` itself
        if that changes nothing. Raises `Corrupt`. With `errors_only`, a fixed text replaces each event's
        error instead. If the events then overflow the chunk, `may_grow=False` selects a shorter text."""
        if not self.blanks(first_version, first_version + chunk.count - 1):
            return chunk
        stored = unpack_chunk(chunk)
        events = list(stored)
        for at, (event_id, kind, data, metadata, encoding) in enumerate(stored):
            if not self.blanks(first_version + at, first_version + at):
                continue
            if self.errors_only:
                events[at] = (
                    event_id,
                    kind,
                    without_error(kind, data, may_grow=may_grow),
                    metadata,
                    encoding,
                )
            else:
                events[at] = event_id, kind, b"", b"", JSON
        if events == stored:
            return chunk
        packed, *overflow = pack_chunks(events, compress=chunk.codec == ZSTD)
        assert may_grow or not overflow
        return self.blanked(chunk, first_version, may_grow=False) if overflow else packed


class _WithArchive(DeletionState, frozen=True, kw_only=True):
    """A state for readers. It is never stored."""

    bitmaps: Bitmaps

    def blanks(self, first: int, last: int) -> bool:
        if DeletionState.blanks(self, first, last):
            return True
        if first == last:  # the common case
            return bool(self.bitmaps(first // BLOCK_VERSIONS) >> first % BLOCK_VERSIONS & 1)
        return any(self.bitmaps(block) & mask for block, mask in masks(first, last))

    def blanks_all(self, first: int, last: int) -> bool:
        return DeletionState.blanks_all(self, first, last) or all(
            self.blanks(version, version) for version in range(max(first, self.first_version), last + 1)
        )


def listed(
    infos: Iterable[StreamInfo], state_of: Callable[[str], DeletionState], prefix: str
) -> list[StreamInfo]:
    """A listing without deleted streams. The streams of deletion records and of retention policies are left
    out too, unless `prefix` begins with `$`."""
    return [
        info.beginning_at(state.first_version)
        for info in infos
        if prefix[:1] == SYSTEM_PREFIX or not is_unlisted(info.stream)
        if (state := state_of(info.stream)).head_version(info.current_version) > 0
    ]


INTACT = DeletionState()
"""The state of a stream from which nothing was removed."""

_decode_command = msgspec.json.Decoder(Deletion).decode
_decode_state = msgspec.json.Decoder(DeletionState).decode


# -- commands


def truncation(stream: str, before: object, expected_version: Expectation = "any") -> Deletion:
    """The command to delete a stream's events below version `before`. Raises `InvalidRequest`."""
    return Deletion(
        "truncate",
        _deletable(stream),
        parse_expected(expected_version),
        before=whole_number("before", before),
    )


def expiry(stream: str, before: int) -> Deletion:
    """The truncation that retention sends. It does not wait for a backup (rule 117)."""
    return Deletion("truncate", _deletable(stream), before=before, by_retention=True)


def deletion(stream: str, forever: object = False, expected_version: Expectation = "any") -> Deletion:
    """The command to delete a stream. Raises `InvalidRequest`."""
    return Deletion(
        "delete", _deletable(stream), parse_expected(expected_version), forever=flag("forever", forever)
    )


def erasure(stream: str, versions: object = None, expected_version: Expectation = "any") -> Deletion:
    """The command to erase these versions, or all if `versions` is None. Raises `InvalidRequest`."""
    ranges: Ranges = ()
    if isinstance(versions, range) and versions.step == 1 and versions:  # it may be too long to iterate
        ranges = ((whole_number("a version", versions[0]), whole_number("a version", versions[-1])),)
    elif versions is not None:
        if isinstance(versions, str | bytes) or not isinstance(versions, Iterable):
            raise InvalidRequest(f"versions must be a list of versions, not {describe_value(versions)}")
        # Each version begins as the range `(version, version)`.
        ranges = merged((whole_number("a version", version),) * 2 for version in versions)
        if not ranges:
            raise InvalidRequest("versions is empty; omit it to erase all events of the stream")
    if len(ranges) > RANGES_MAX:
        raise TooLarge(
            f"one call can erase at most {RANGES_MAX} separate ranges of versions; split it",
            limit=RANGES_MAX,
            actual=len(ranges),
        )
    return Deletion("erase", _deletable(stream), parse_expected(expected_version), versions=ranges)


def erasures(stream: str, ranges: Ranges) -> Iterator[Deletion]:
    """The commands to erase any number of ranges. If it takes several, each adds no more than its record
    can archive."""
    start = blocks = 0
    # Up to `RANGES_MAX` ranges fit one command, and are not split.
    for at, (low, high) in enumerate(ranges if len(ranges) > RANGES_MAX else ()):
        blocks += block_count(low, high)
        if at > start and (blocks > BLOCKS_MAX or at - start == RANGES_MAX):
            yield Deletion("erase", _deletable(stream), versions=ranges[start:at])
            start, blocks = at, block_count(low, high)
    if ranges:
        yield Deletion("erase", _deletable(stream), versions=ranges[start:])


def timer_erasure(stream: str, labels: tuple[str, ...]) -> Deletion:
    """The command to cancel a stream's timers that have all these labels, and to remove their data. It is a
    truncation that deletes no event."""
    return Deletion("truncate", _deletable(stream), timer_labels=labels)


def timer_barrier(partition: int, partition_count: int) -> Deletion:
    """The command after which the data of a partition's ended timers counts as deleted (rule 126). It needs
    the role `delete` on at least one stream, and is no notice."""
    return Deletion("truncate", deletions_stream(partition, partition_count))


def _deletable(stream: str) -> str:
    check_stream_id(stream)
    if is_system_stream(stream):
        raise InvalidRequest(f"{stream!r} is a system stream, whose events cannot be removed")
    return str.__str__(stream)  # msgspec encodes no subclass, such as `EntityId`


def _too_many_ranges(actual: int) -> TooLarge:
    return TooLarge(
        f"a stream can have at most {_STATE_RANGES_MAX} long ranges of erased versions; erase fewer"
        " ranges in each call, or truncate the stream",
        limit=_STATE_RANGES_MAX,
        actual=actual,
    )


def command_in(chunks: Sequence[Chunk]) -> Deletion:
    """Decode and validate the untrusted event of a deletion request. Raises `InvalidRequest`."""
    try:
        (chunk,) = chunks
        if (chunk.count, chunk.codec) != (1, PLAIN) or len(chunk.data) > COMMAND_BYTES_MAX:
            raise ValueError("it must be one small, uncompressed event")
        ((_, event_type, data, metadata, encoding),) = unpack_chunk(chunk)
        command = _decode_command(data)
        if (event_type, metadata, encoding) != (TYPES[command.operation], b"", JSON):
            raise ValueError("its event does not match its operation")
        if any(low > high for low, high in command.versions):
            raise ValueError("a range of versions ends before it begins")
        if command.deleted_at >= (command.before if command.operation == "truncate" else 1):
            raise ValueError("only a truncation has a deleted_at, and it must be below its before")
        if command.by_retention and not command.only_truncates:
            raise ValueError("retention only truncates")
        truncates_skipped = command.operation == "truncate" and command.skip_to == command.before - 1
        if command.skip_to and not (truncates_skipped or command.operation == "delete"):
            raise ValueError("it must delete all versions that it skips")
    except (ValueError, Corrupt) as error:
        raise InvalidRequest(f"invalid deletion request: {error}") from None
    if not (erases_errors(command) or command.is_timer_barrier):
        _deletable(command.stream)
    return command


def erases_errors(command: Deletion) -> bool:
    """Whether the command removes stored errors from a consumer group's stream (rule 107). It must be small
    enough to be archived whole. An archive keeps release 0.4 from opening the log, which is intended: that
    release ignores `errors_only`, and would erase the whole events."""
    if command.operation != "erase" or not command.stream.startswith(GROUPS) or command.timer_labels:
        return False
    check_stream_id(command.stream)
    return 0 < sum(high - low + 1 for low, high in command.versions) <= RANGES_MAX


def applied(command: Deletion, state: DeletionState, version: int) -> DeletionState | InvalidRequest:
    """The state after a command, for a stream whose newest version is `version`, or why it cannot apply."""
    first, deleted_at, forever, erased = state.first_version, state.deleted_at, state.forever, state.erased
    archived, version = set(state.archived), max(version, command.skip_to)
    erased = tuple(each for each in erased if each not in archived)
    if command.operation == "delete":
        first, deleted_at, forever = version + 1, version, forever or command.forever
    elif command.operation == "truncate":
        if command.before > version + 1:
            return _beyond_the_end(command.stream, f"truncate before version {command.before}", version)
        first, deleted_at = max(first, command.before), max(deleted_at, command.deleted_at)
    else:
        erased = merged([*erased, *(command.versions or [(1, version)])])
        _, last_erased = erased[-1]
        if last_erased > version:
            return _beyond_the_end(command.stream, f"erase version {last_erased}", version)
    erased = _from_version(erased, first)
    if len(erased) > _STATE_RANGES_MAX:
        return _too_many_ranges(len(erased))
    count = state.archived_before + sum(high - low + 1 for low, high in archived)
    errors_only = erases_errors(command)
    archives = errors_only or (command.operation == "erase" and len(erased) > RANGES_MAX)
    has_effect = (first, deleted_at) != (state.first_version, state.deleted_at)
    return DeletionState(
        first,
        deleted_at,
        forever,
        erased,
        archived=erasure_archive.chosen(erased) if archives else (),
        archived_before=count if first <= version else 0,  # a stream without events needs no archive
        errors_only=errors_only,
        remembered_from_us=state.remembered_from_us,
        # Consecutive truncations by retention keep the version at which the first of them began.
        expired_from=(state.expired_from or state.first_version) if command.by_retention else 0,
        by_user=(has_effect and not command.by_retention) if command.deletes_events else None,
    )


def _from_version(ranges: Ranges, first: int) -> Ranges:
    return tuple((max(low, first), high) for low, high in ranges if high >= first)


def nothing_to_remove(stream: str) -> NotFound:
    """The error for a command whose stream never existed."""
    return NotFound(f"no stream {stream!r}: nothing was removed", stream=stream)


def _beyond_the_end(stream: str, action: str, version: int) -> InvalidRequest:
    return InvalidRequest(
        f"cannot {action} of stream {stream!r}, which ends at version {version}; nothing was removed",
        stream=stream,
        actual=version,
    )


def merged(ranges: Iterable[tuple[int, int]]) -> Ranges:
    """The same versions in ascending ranges that neither overlap nor touch."""
    joined: list[tuple[int, int]] = []
    for low, high in sorted(ranges):
        if joined and low <= joined[-1][1] + 1:
            joined[-1] = (joined[-1][0], max(high, joined[-1][1]))
        else:
            joined.append((low, high))
    return tuple(joined)


# -- records


def mark_name(stream: str) -> str:
    """The mark that points to a stream's newest deletion record. A digest keeps it within the length limit
    of names."""
    return DELETION_MARKS + _digest(stream)


def _digest(stream: str) -> str:
    return sha256(stream.encode()).hexdigest()[:32]


MarkLookup = Callable[[str], Mark | MarkAt | None]
"""Returns a partition's mark of a name."""


def bitmaps_of(stream: str, mark: MarkLookup) -> Bitmaps:
    """The lookup in a stream's archive."""
    digest = _digest(stream)

    def bitmap(block: int) -> int:
        found = mark(erasure_archive.block_mark(digest, block))
        return 0 if found is None else found.position

    return bitmap


def record_marks(stream: str, number: int, state: DeletionState, mark: MarkLookup) -> tuple[Mark, ...]:
    """The marks that a stream's record moves. `number` is its version in the deletion stream."""
    blocks = erasure_archive.block_marks(_digest(stream), state.archived, bitmaps_of(stream, mark), number)
    return Mark(mark_name(stream), position=number, generation=0), *blocks


def record_of(data: bytes, metadata: bytes) -> tuple[Deletion, DeletionState]:
    """Decode the data and metadata of a deletion stream's event. Raises `Corrupt`."""
    try:
        return _decode_command(data), _decode_state(metadata)
    except ValueError as error:
        raise Corrupt(f"unreadable deletion record: {error}") from error


def record_in(chunk: Chunk) -> tuple[Deletion, DeletionState]:
    """Like `record_of`, for the chunk that holds the event."""
    _, _, data, metadata, _ = unpack_chunk(chunk)[0]
    return record_of(data, metadata)


def replaces(later: tuple[Deletion, DeletionState], earlier: tuple[Deletion, DeletionState]) -> bool:
    """Whether a stream's later record lets scavenging remove an earlier one (rule 114). Scavenging
    removes a superseded truncation without asking this."""
    (command, state), (old_command, old_state) = later, earlier
    if old_command.operation != "erase":
        return not command.only_truncates
    if command.operation != "erase":
        return False
    lowest = min((low for low, _ in old_command.versions), default=1)
    # An erasure of the whole stream covers any earlier one. Otherwise, the later state must still list the
    # earlier erasure's versions, and a state lists none below its `first_version`.
    return not command.versions or state.first_version == old_state.first_version <= lowest


class DeletionLookup(Protocol):
    """The part of `Storage` in which deletion records are looked up."""

    @property
    def partition_count(self) -> int: ...

    @property
    def has_deletions(self) -> bool: ...

    def head(self, partition: int, stream: str) -> StreamHead | None: ...

    def mark(self, partition: int, name: str, *, index_max: int = NUMBER_MAX) -> MarkAt | None: ...

    def entries_at(self, partition: int, indexes: Sequence[int]) -> list[Entry]: ...


def state_at(
    store: DeletionLookup, partition: int, stream: str, bound: int = NUMBER_MAX
) -> tuple[DeletionState, int]:
    """A stream's state as of log index `bound`, and the index of its record (0 if there is none). Raises
    `Corrupt`."""
    mark = store.mark(partition, mark_name(stream), index_max=bound) if store.has_deletions else None
    if mark is None:
        return INTACT, 0
    (entry,) = store.entries_at(partition, [mark.index])
    # The state is the metadata of the append's first event (first part, first chunk).
    _, _, _, encoded, _ = unpack_chunk(entry.content(mark.ordinal)[0][0])[0]
    return _state_in(encoded, store, partition, stream, mark.index), mark.index


def _state_in(
    encoded: bytes, store: DeletionLookup, partition: int, stream: str, index: int
) -> DeletionState:
    try:
        state = _decode_state(encoded)
    except ValueError as error:
        raise Corrupt(f"unreadable deletion record: {error}") from error
    if state.archived_before:
        state = state.with_archive(bitmaps_of(stream, partial(store.mark, partition, index_max=index)))
    return state


class DeletionRecords:
    """Looks up the states of many streams. One entry can hold the records of a thousand, so the states in
    the entries that were read last are kept. An instance is valid until the log is truncated."""

    def __init__(self, store: DeletionLookup, partition: int) -> None:
        self._store, self._partition = store, partition
        self.lookups = Lookups(store, partition)
        self._by_index: Recent[int, list[bytes]] = Recent(_CACHED_RECORD_BYTES, _memory_of)

    def state_at(self, stream: str, bound: int = NUMBER_MAX) -> tuple[DeletionState, int]:
        """Like the function `state_at`."""
        store, partition = self._store, self._partition
        if not store.has_deletions:
            return INTACT, 0
        name = mark_name(stream)
        if (mark := store.mark(partition, name, index_max=bound)) is None:
            return INTACT, 0
        if (states := self._by_index[mark.index]) is None:
            states = _states_in(self.lookups.entry(mark.index))
            self._by_index.put(mark.index, states)
        if mark.ordinal >= len(states) or not (encoded := states[mark.ordinal]):
            raise Corrupt(
                f"log record {partition}/{mark.index} lacks the deletion record of the mark {name}",
                partition=partition,
            )
        self.lookups.charge(_RECORD_WORK + _WORK_PER_RECORD_BYTE * len(encoded))
        return _state_in(encoded, store, partition, stream, mark.index), mark.index

    def clear(self) -> None:
        """Forget all records."""
        self._by_index.clear()


def _states_in(entry: Entry) -> list[bytes]:
    """The encoded state in each append of an entry, which is empty unless it is a deletion record. Equal
    states share their memory. Raises `Corrupt`."""
    states: list[bytes] = []
    distinct: dict[bytes, bytes] = {}
    parts, first = entry.located_parts(), 0
    for append in entry.appends:
        state = b""
        if append.parts and (part := append.parts[0]).chunks and part.stream.startswith(DELETIONS):
            _, _, _, state, _ = unpack_chunk(entry.chunk(part.chunks[0], parts[first].at))[0]
        states.append(distinct.setdefault(state, state))
        first += len(append.parts)
    return states


def _memory_of(states: list[bytes]) -> int:
    return _ENTRY_OVERHEAD + 8 * len(states) + sum([len(state) + _STATE_OVERHEAD for state in set(states)])


def head_of(
    store: DeletionLookup, partition: int, stream: str, records: DeletionRecords | None = None
) -> tuple[int, int]:
    """A stream's `head_version`, and the log index of its last change, committed or not. Raises
    `Corrupt`."""
    head = store.head(partition, stream)
    if head is None:
        return 0, 0
    if not store.has_deletions:
        return head.version, head.index
    state, index = state_at(store, partition, stream) if records is None else records.state_at(stream)
    return state.head_version(head.version), max(head.index, index)


class DeletionView:
    """The cached states of a partition's streams as of the committed log index `bound`."""

    def __init__(
        self, store: DeletionLookup, partition: int, bound: int, records: DeletionRecords | None = None
    ) -> None:
        self.bound = bound
        self._records = records or DeletionRecords(store, partition)
        self.lookups = self._records.lookups
        self.work = 0
        """The cost of its lookups so far. Callers pause when it has grown by a step's worth."""
        self._states: Recent[str, DeletionState] = Recent(_CACHED_STATES)

    def end_of_step(self) -> int:
        """The `work` after which a step that begins now must end."""
        return self.work + STEP_WORK // 4  # a request that takes several iterations waits for as many steps

    def state_of(self, stream: str) -> DeletionState:
        """The stream's state, which is `INTACT` itself if it has no record. Raises `Corrupt`."""
        state = self._states[stream]
        if state is None:
            before = self.lookups.work
            state, _ = self._records.state_at(stream, self.bound)
            self.work += _MARK_WORK + self.lookups.work - before
            self._states.put(stream, state)
        return state

    def is_removed(self, stream: str, version: int) -> bool:
        """Whether an event is deleted or erased. Raises `Corrupt`."""
        return self.state_of(stream).blanks(version, version)

    def has_record_after(self, stream: str, position: int) -> bool:
        """Whether a stream has a record in an entry that ends after a position. Raises `Corrupt`."""
        before = self.lookups.work
        _, index = self._records.state_at(stream, self.bound)
        is_later = index > 0 and self.lookups.entry(index).next_position > position + 1
        self.work += _MARK_WORK + self.lookups.work - before
        return is_later


class DeletionViews:
    """Supplies views to readers, and reuses a partition's view until its next deletion."""

    def __init__(self, store: DeletionLookup) -> None:
        self._store = store
        self._views: dict[int, DeletionView] = {}

    def at(self, partition: int, bound: int) -> DeletionView | None:
        """The view as of a committed log index, or None if the partition has no deletion record."""
        store = self._store
        if not store.has_deletions or partition >= store.partition_count:
            return None
        newest = store.head(partition, deletions_stream(partition, store.partition_count))
        if newest is None:
            return None
        bound = min(bound, newest.index)
        view = self._views.get(partition)
        if view is None or view.bound != bound:
            view = self._views[partition] = DeletionView(store, partition, bound)
        return view
