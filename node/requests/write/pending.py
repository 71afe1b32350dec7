"""A partition's appends in flight at its leader: the open batch, and the entries that wait for a quorum.

The appends accepted for a partition in one loop iteration form a *batch*, as far as they fit, and a batch
becomes one entry (`storage.model.entry`). Until it is proposed, its appends exist only here and in the
`LogView`. Then they wait as one `Proposed`, and each gets its own response.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from allsource.node.requests.context import RequestContext
from allsource.node.requests.write.log_view import LogView
from allsource.storage.model.answers import AppendResult
from allsource.storage.model.append import result_of
from allsource.storage.model.entry import Entry, NewAppend, Place, StoredAppend
from allsource.storage.model.history import ORIGIN, stamped
from allsource.storage.model.packing import new_tuple

GROUP_BYTES_MAX = 256 << 10
"""The most bytes that a batch adds to a record. A larger append gets an entry of its own, so an entry never
exceeds the larger of the two limits."""
GROUP_APPENDS_MAX: int = 1_024
_PART_OVERHEAD = 64
"""Approximate size of a part's header or of a mark, without its names."""


class WaitingRetry(NamedTuple):
    """A retry of an append that is in the log and not committed yet."""

    term: int | None
    """The entry's term when the retry arrived."""
    place: Place
    context: RequestContext


class Proposed:
    """An entry that waits for a quorum, and the request for each of its appends, in the same order."""

    __slots__ = ("_answered", "_contexts", "_position", "entry")

    def __init__(self, entry: Entry, contexts: list[RequestContext]) -> None:
        self.entry = entry
        self._contexts = contexts
        self._answered = 0
        self._position = entry.first_position

    def __len__(self) -> int:
        """The number of requests still waiting."""
        return len(self._contexts) - self._answered

    def unanswered(self) -> list[RequestContext]:
        """The requests still waiting."""
        return self._contexts[self._answered :]

    def answers(self, most: int, history: int = ORIGIN) -> list[tuple[RequestContext, AppendResult]]:
        """Remove up to `most` waiting requests, and return each with its result. `history`: the entry's."""
        entry, position = self.entry, self._position
        index = stamped(entry.index, history)
        first = self._answered
        end = min(first + most, len(self._contexts))
        found = []
        for ordinal in range(first, end):
            stored = StoredAppend(entry.partition, index, position, entry.appends[ordinal].parts)
            result = result_of(stored, duplicate=False)
            position = result.last_position + 1
            found.append((self._contexts[ordinal], result))
        self._answered, self._position = end, position
        return found


class PendingAppends:
    """One partition's open batch, proposed entries and waiting retries.

    `answer` sends some of the responses that are due, and returns whether more are due.
    """

    __slots__ = (
        "_answer",
        "_appends",
        "_contexts",
        "_size",
        "commit",
        "index",
        "is_open",
        "pending",
        "view",
        "waiting",
    )

    def __init__(self, view: LogView, answer: Callable[[PendingAppends], bool]) -> None:
        self.view = view
        self._answer = answer
        self.commit = 0
        """The commit index. Appends up to it are due a response."""
        self.pending: deque[Proposed] = deque()
        """Proposed entries. Indexes only grow within a term, so commits pop from the left."""
        self.waiting: list[WaitingRetry] = []
        self.is_open = False
        """Whether there is a batch that is not proposed yet."""
        self.index = 0
        """The log index that the open batch will have."""
        self._appends: list[NewAppend] = []
        self._contexts: list[RequestContext] = []
        self._size = 0

    def step(self) -> bool:
        """Send some responses (`time_slices.Worker`)."""
        return self._answer(self)

    # -- the open batch

    def has_room(self, size: int) -> bool:
        """Whether an append of this size still fits into the open batch."""
        return self._size + size <= GROUP_BYTES_MAX and len(self._appends) < GROUP_APPENDS_MAX

    def join(self, new: NewAppend, context: RequestContext, size: int) -> None:
        """Add an accepted append to the batch that will be proposed at `index`."""
        self.view.decided(new, new_tuple(Place, (self.index, len(self._appends))))
        self._appends.append(new)
        self._contexts.append(context)
        self._size += size
        self.is_open = True

    def close(self) -> tuple[list[NewAppend], list[RequestContext]]:
        """Close the open batch, and return its appends and their requests."""
        batch = self._appends, self._contexts
        self._appends, self._contexts, self._size = [], [], 0
        self.is_open = False
        return batch

    def drop(self, term_at: Callable[[int, int], int | None]) -> list[RequestContext]:
        """Discard the open batch, remove it from the view, and return its requests. `term_at` returns the
        term of a partition's entry in this node's log."""
        _, contexts = self.close()
        self.view.forget()
        for proposed in self.pending:  # storage may not have these yet
            if term_at(self.view.partition, proposed.entry.index) == proposed.entry.term:
                self.view.proposed(proposed.entry)
        return contexts

    def in_flight(self) -> int:
        """The number of requests waiting here."""
        return sum(map(len, self.pending)) + len(self.waiting) + len(self._contexts)


def size_in_record(new: NewAppend) -> int:
    """Approximate bytes that an append adds to a record: its chunks and its headers, which can be
    larger."""
    parts, marks, data = new.append.parts, new.append.marks, new.data
    size = _PART_OVERHEAD * (len(parts) + len(marks))
    for chunk in data:
        size += len(chunk)
    for part in parts:
        size += len(part.stream)
        for type_ in part.types:
            size += len(type_)
    for mark in marks:
        size += len(mark.name)
    return size
