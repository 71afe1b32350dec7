"""The pure append decision over a log of dictionaries: the reference model for every backend."""

from collections.abc import Sequence

from allsource.config.schema import Limits
from allsource.storage.model.answers import AppendResult
from allsource.storage.model.appends.append import (
    AppendLimits,
    AppendPart,
    AppendRequest,
    append_part,
    check_append,
)
from allsource.storage.model.appends.append_results import result_of, result_of_retry
from allsource.storage.model.appends.decision import DuplicateIds, ExpectationFailed, decide
from allsource.storage.model.entry import EVENTS, Entry, Mark, NewAppend, Place, make_entry
from allsource.storage.model.errors import EventIdConflict
from allsource.storage.model.events import NewEvent
from allsource.storage.model.expected import ANY
from allsource.storage.model.log import MarkAt
from allsource.storage.model.partition import tag_of


class PureLog:
    """One partition's log, in which every write is durable immediately."""

    def __init__(self, partition: int) -> None:
        self.partition = partition
        self.entries: list[Entry] = []
        self._heads: dict[str, tuple[int, int]] = {}
        self._ids: dict[bytes, Place] = {}
        self._tags: dict[str, tuple[int, int]] = {}
        self._marks: dict[str, MarkAt] = {}

    def place_of_append(self, first_event_id: bytes) -> Place | None:
        return self._ids.get(first_event_id)

    def has_expired(self, place: Place, unless_kept: bool = False) -> bool:
        return False

    def tag(self, tag: str) -> tuple[int, int]:
        return self._tags.get(tag, (0, 0))

    def mark(self, name: str) -> MarkAt | None:
        return self._marks.get(name)

    def head(self, stream: str) -> tuple[int, int]:
        return self._heads.get(stream, (0, 0))

    def append(self, request: AppendRequest, limits: AppendLimits | None = None) -> AppendResult:
        """Decide the append and apply it. Raises the same errors as a real append."""
        decision = decide(request, check_append(request, limits or Limits()), self)
        if isinstance(decision, ExpectationFailed):
            raise decision.error
        if isinstance(decision, DuplicateIds):
            index, ordinal = decision.place
            entry = self.entries[index - 1]
            answer = result_of_retry(request, entry.stored(ordinal), entry.content(ordinal))
            if isinstance(answer, EventIdConflict):
                raise answer
            return answer
        return result_of(self._add(decision).stored(0), duplicate=False)

    def turn(self, *requests: AppendRequest) -> Entry:
        """Apply these mutually independent appends in one entry."""
        decided = [decide(request, check_append(request, Limits()), self) for request in requests]
        return self._add(*(one for one in decided if isinstance(one, NewAppend)))

    def _add(self, *appends: NewAppend) -> Entry:
        entry = make_entry(
            partition=self.partition,
            index=len(self.entries) + 1,
            term=1,
            kind=EVENTS,
            first_position=self.entries[-1].next_position if self.entries else 1,
            timestamp_us=7,
            appends=appends,
        )
        self.entries.append(entry)
        for ordinal, append in enumerate(entry.appends):
            for part in append.parts:
                self._heads[part.stream] = (part.last_version, entry.index)
                self._ids[part.first_id] = Place(entry.index, ordinal)
                if tag := tag_of(part.stream):
                    self._tags[tag] = (part.first_tag_number + part.count - 1, entry.index)
            for name, position, generation in append.marks:
                self._marks[name] = MarkAt(position, generation, entry.index, ordinal)
        return entry


# -- running the decision

Wanted = tuple[str, list[NewEvent]] | tuple[str, list[NewEvent], str | int]


def events(count: int = 1, size: int = 10) -> list[NewEvent]:
    return [NewEvent("Tested", b'"' + b"x" * size + b'"') for _ in range(count)]


def parts(*wanted: Wanted) -> tuple[AppendPart, ...]:
    return tuple(append_part(one[0], one[1], one[2] if len(one) > 2 else "any") for one in wanted)


def request(*wanted: Wanted, marks: Sequence[Mark] = (), expected_tag: int = ANY) -> AppendRequest:
    return AppendRequest(parts(*wanted), expected_tag, tuple(marks))


def moving(*marks: Mark) -> AppendRequest:
    return AppendRequest((), ANY, marks, 0)


def log_with(*requests: AppendRequest) -> PureLog:
    log = PureLog(0)
    for one in requests:
        log.append(one)
    return log


def ask(log: PureLog, wanted: AppendRequest) -> NewAppend | DuplicateIds | ExpectationFailed:
    return decide(wanted, check_append(wanted, Limits()), log)


def refusal(log: PureLog, wanted: AppendRequest) -> ExpectationFailed:
    decision = ask(log, wanted)
    assert isinstance(decision, ExpectationFailed)
    return decision
