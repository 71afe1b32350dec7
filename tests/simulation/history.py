"""The clients' operations and results, with real-time intervals. The checkers verify this history."""

from dataclasses import dataclass, field
from typing import NamedTuple

from allsource.storage.model.deletion.deletions import Deletion
from allsource.storage.model.entry import Mark
from allsource.storage.model.expected import ANY
from allsource.storage.model.reads.subscriptions import EventSource, Selection

OPEN = -1
"""The operation had not returned when the run ended."""

OK, REJECTED, REFUSED, TAKEN, UNKNOWN = "ok", "rejected", "refused", "taken", "unknown"
"""Outcomes. `rejected`: an expectation did not match. `refused`: it was definitely not attempted (no
leader, no quorum). `taken`: its event ids are stored in a different append. These three guarantee that
nothing happened; `unknown` guarantees nothing."""

LINEARIZABLE, LOCAL, TOKEN = "linearizable", "local", "token"
"""Kinds of reads. `token`: a local read that waits for the append that returned the token."""

WHOLE_PARTITION = ""
"""The stream of a read of all events of a partition, in order of position."""
A_TAG, A_MARK = "{", "#"
"""Prefixes of the stream name for a read of a tag (in order of tag number) and for a read of a mark."""


class Intent(NamedTuple):
    """Events for one stream that a client wants to append."""

    stream: str
    expected: int
    ids: tuple[bytes, ...]


class Placed(NamedTuple):
    """The place that was reported for an acknowledged append."""

    index: int
    term: int
    first_position: int
    first_versions: tuple[int, ...]
    """One for each intent, in their order."""


class Conflict(NamedTuple):
    """A rejection: this stream, or tag (its name then begins with `A_TAG`), is at `actual`."""

    stream: str
    expected: int
    actual: int


class MarkNotMoved(NamedTuple):
    """A rejection: the mark was not moved, because it has already reached that state."""

    name: str
    position: int
    generation: int


class Denied(NamedTuple):
    """A rejection with this error code: the stream is deleted forever, or lacks what is to be removed."""

    stream: str
    code: str


@dataclass(slots=True)
class AppendOperation:
    """One append or deletion, all its attempts together."""

    client: int
    partition: int
    intents: tuple[Intent, ...]
    invoked: int
    returned: int = OPEN
    outcome: str = UNKNOWN
    placed: Placed | None = None
    conflict: Conflict | MarkNotMoved | Denied | None = None
    expected_tag: int = ANY
    marks: tuple[Mark, ...] = ()
    """Each move is unique to this append."""
    deletion: Deletion | None = None
    """The command, if the one intent is its record."""

    @property
    def content(self) -> Content:
        """What the log contains if this append is stored."""
        streams = tuple([(intent.stream, intent.ids) for intent in self.intents])
        return Content(self.partition, streams, self.marks)


class Content(NamedTuple):
    """What one append adds to a log."""

    partition: int
    streams: tuple[tuple[str, tuple[bytes, ...]], ...]
    """With their event ids."""
    marks: tuple[Mark, ...]


@dataclass(slots=True)
class ReadOperation:
    """One read of a whole stream, of all events of a partition by position or of a tag by number, or of a
    mark (see `A_TAG`, `A_MARK`)."""

    client: int
    partition: int
    stream: str
    invoked: int
    returned: int = OPEN
    outcome: str = UNKNOWN
    ids: tuple[bytes | None, ...] = ()
    """None stands for an event that the response counted as deleted."""
    numbers: tuple[int, ...] = ()
    """The number of each event under its stream's tag, 0 without one."""
    mark: tuple[int, int] = (0, 0)
    """`(generation, position)` of the mark; zeros if it was never set."""
    kind: str = LINEARIZABLE
    token: int = 0
    """Log index of the append that a token read must see."""
    blank: tuple[int, ...] = ()
    """Which of the events had no data because they are erased, counted from 1."""
    gone: str = ""
    """The error code, if the stream did not exist in a schedule with deletions."""


class Skipped(NamedTuple):
    """At this time, a subscriber was told that `deleted` numbers from `first` to before `next` are
    deleted."""

    at_us: int
    first: int
    next: int
    deleted: int


@dataclass(slots=True)
class Followed:
    """What a subscriber received, from the first event of its source on."""

    subscriber: int
    source: EventSource
    selection: Selection
    next: int = 1
    """Every number before it is accounted for."""
    events: list[tuple[int, bytes]] = field(default_factory=list)
    """By number and event id, in the order in which they came."""
    skipped: list[Skipped] = field(default_factory=list)

    def __str__(self) -> str:
        return f"subscriber {self.subscriber} of {self.source}"


class Election(NamedTuple):
    """A node began to lead."""

    partition: int
    term: int
    node: str
    incarnation: int
    at_us: int = 0


@dataclass(slots=True)
class History:
    """Everything that happened as seen from outside, in order of invocation."""

    appends: list[AppendOperation] = field(default_factory=list)
    reads: list[ReadOperation] = field(default_factory=list)
    elections: list[Election] = field(default_factory=list)
    followed: list[Followed] = field(default_factory=list)


class Window:
    """The deduplication window. It is as short as the clients allow, so that gaps appear early.

    A real window outlasts every request. Here it ends with the oldest append that a client still retries,
    and a node refuses a delayed duplicate of an older one that it no longer recognizes.
    """

    def __init__(self, history: History) -> None:
        self.expired: set[bytes] = set()
        """The first event ids of the appends before the window."""
        self._appends = history.appends
        self._oldest = 0

    def advance(self) -> int:
        """The time up to which deleted events may be forgotten."""
        for operation in self._appends[self._oldest :]:
            if operation.returned == OPEN:
                return operation.invoked - 1
            self.expired.update(intent.ids[0] for intent in operation.intents)
            self._oldest += 1
        return self._appends[-1].returned if self._appends else 0
