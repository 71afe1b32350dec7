"""The requests that a cluster serves, and their results.

The HTTP API, the native protocol and forwarding nodes all build these values and pass them to the same
service, and `codec` sends them unchanged. The frequent types are named tuples, because a frozen dataclass
with eight fields takes a microsecond to create. Every engine answers the appends and the reads of a log,
so `storage.model` defines those.

Each class is also the declaration of its message: `layout` validates what arrives by the annotations. A new
field goes at the end, with a default that means what its absence meant (PROTOCOL.md, "Versions").
"""

from dataclasses import dataclass
from functools import cache
from typing import Annotated, Any, NamedTuple

from msgspec import Meta

from allsource.storage.model.answers import AppendedStream as AppendedStream
from allsource.storage.model.answers import AppendResult as AppendResult
from allsource.storage.model.answers import make_token as make_token
from allsource.storage.model.answers import parse_token as parse_token
from allsource.storage.model.appends.append import AppendPart as AppendPart
from allsource.storage.model.appends.append import AppendRequest as AppendRequest
from allsource.storage.model.appends.stored_ids import IdsPage as IdsPage
from allsource.storage.model.appends.stored_ids import LookupIds as LookupIds
from allsource.storage.model.deletion.erasure_receipt import ErasureReceipt as ErasureReceipt
from allsource.storage.model.errors import AllsourceError
from allsource.storage.model.packing import Natural, new_tuple
from allsource.storage.model.reads.finding import FindEvents as FindEvents
from allsource.storage.model.reads.finding import FoundPage as FoundPage
from allsource.storage.model.reads.pages import TYPES_MAX as TYPES_MAX
from allsource.storage.model.reads.pages import ChunkSlice as ChunkSlice
from allsource.storage.model.reads.pages import PageRead as PageRead
from allsource.storage.model.reads.pages import PartitionPage as PartitionPage
from allsource.storage.model.reads.pages import ReadPartition as ReadPartition
from allsource.storage.model.reads.pages import ReadStream as ReadStream
from allsource.storage.model.reads.pages import ReadTag as ReadTag
from allsource.storage.model.reads.pages import StreamPage as StreamPage
from allsource.storage.model.reads.pages import TagPage as TagPage
from allsource.storage.model.reads.pages import of_types as of_types
from allsource.storage.model.reads.pages import read_from as read_from
from allsource.storage.model.reads.pages import until_of as until_of
from allsource.storage.model.requests import DeletedPage as DeletedPage
from allsource.storage.model.requests import FindEventId as FindEventId
from allsource.storage.model.requests import Lag as Lag
from allsource.storage.model.requests import ListStreams as ListStreams
from allsource.storage.model.requests import LogRead as LogRead
from allsource.storage.model.requests import MarkState as MarkState
from allsource.storage.model.requests import ReadDeleted as ReadDeleted
from allsource.storage.model.requests import ReadLag as ReadLag
from allsource.storage.model.requests import ReadMark as ReadMark
from allsource.storage.model.requests import ReadStats as ReadStats
from allsource.storage.model.requests import ReadTimers as ReadTimers
from allsource.storage.model.requests import RememberedTimers as RememberedTimers
from allsource.storage.model.requests import Rows
from allsource.storage.model.requests import StatsPage as StatsPage
from allsource.storage.model.requests import StreamsPage as StreamsPage
from allsource.storage.model.requests import TimersPage as TimersPage
from allsource.storage.model.stream_names.prefixes import Prefixes


class GroupHeartbeat(NamedTuple):
    """The heartbeat of a consumer group's member.

    The member `holds` these partitions, and lags by `behind` positions in them. With `leaves` it takes
    no more partitions and starts no more events. Without a `member`, the request only asks which member
    holds which partition. `ordered` and `has_prefixes` (several of them) describe the member: a group that
    has stored either gives no partitions to a member without it.

    The group's coordinator responds: the leader of the partition of the group's stream.
    """

    group: str
    member: str = ""
    holds: tuple[Natural, ...] = ()
    behind: Natural = 0
    leaves: bool = False
    ordered: bool = False
    has_prefixes: bool = False

    @property
    def local(self) -> bool:
        """Always False: only the leader responds."""
        return False

    @property
    def token(self) -> str:
        """Always empty: a heartbeat waits for no append."""
        return ""


ReadRequest = LogRead | GroupHeartbeat


@dataclass(slots=True, frozen=True)
class DescribeCluster:
    """What `GET /v1/cluster` shows, as the asked node sees it."""


class Ping(NamedTuple):
    """A keepalive, for a connection that carries only long polls, or a request for the store's time."""

    wants_time: bool = False


class ReadReceipt(NamedTuple):
    """Read the receipt with this id, or a new one for all erasures so far.

    With `starts`, a scavenge begins unless one has confirmed them. `destroyed` names removed data
    directories that no longer exist, and read models as the steps of a receipt name them. `prefixes`
    limit the receipt and its scavenge to their streams, as a namespace does for its users (rule 159).
    """

    receipt_id: str = ""
    starts: bool = False
    destroyed: Annotated[tuple[str, ...], Meta(max_length=1000)] = ()
    prefixes: Prefixes = ()


@dataclass(slots=True, frozen=True)
class ReadHiddenGroups:
    """List the groups that may follow a namespace's streams, but are hidden from its user (rule 162)."""


class HiddenGroup(NamedTuple):
    """As much of a group as tells whether it has handled an event in the user's streams."""

    name: str
    """Empty for another namespace's."""
    prefixes: tuple[str, ...]
    types: tuple[str, ...]
    not_types: tuple[str, ...]
    positions: tuple[Natural, ...]
    """By partition."""


class HiddenGroups(NamedTuple):
    """The result of `ReadHiddenGroups`."""

    groups: tuple[HiddenGroup, ...]


@dataclass(slots=True, frozen=True)
class PassOn:
    """Asks a peer to relay a request to the leader, which the sender cannot reach.

    The peer forwards the inner request unwrapped, so there is a second hop but never a third.
    """

    request: AppendRequest | ReadRequest


@dataclass(slots=True, frozen=True)
class OnBehalf:
    """A forwarded request, with the user who sent it.

    The forwarding node has authorized it. The serving node schedules it as that user's work.
    """

    user: str
    request: AppendRequest | ReadRequest | PassOn


class OfferRows(NamedTuple):
    """Asks a peer to offer its replica for a copy: from this `checkpoint`, if it still has it."""

    partition: Natural
    checkpoint: str


class ReadRows(NamedTuple):
    """Asks a peer for the page of an offered partition that begins at `cursor`."""

    partition: Natural
    checkpoint: str
    cursor: bytes


StoreRequest = DescribeCluster | Ping | ReadReceipt | ReadHiddenGroups
"""The requests of clients that concern no partition."""
Request = AppendRequest | ReadRequest | StoreRequest | PassOn | OnBehalf | OfferRows | ReadRows


class RowsOffer(NamedTuple):
    """The response to `OfferRows`. `storage.rocksdb.copying.stream` defines offers, batches and cursors."""

    offer: bytes


class RowsPage(NamedTuple):
    """The response to `ReadRows`. `next_cursor` is empty in the last page."""

    batches: tuple[bytes, ...]
    next_cursor: bytes


class MemberShare(NamedTuple):
    """The response to `GroupHeartbeat`: the `partitions` assigned to the member, and the current
    `holders` of all.

    If the group is `paused`, no member is assigned any. `version` is that of the group's stream. When it
    changes, the marks have been modified, and members check that their claims still hold.

    The response to a query of a paused group has `waits_us`: each member, and how much longer the group
    waits for it. That is 0 for a member that starts no more events. With `is_settling` in the response to
    any query, the coordinator is new, and may not know all members yet.
    """

    group: str
    paused: bool
    version: Natural
    partitions: Rows[Natural]
    holders: Rows[tuple[Natural, str]]
    waits_us: Rows[tuple[str, Natural]] | None = None
    is_settling: bool = False


@dataclass(slots=True, frozen=True)
class ClusterView:
    """The cluster as one node sees it, as the JSON of `GET /v1/cluster`."""

    value: dict[str, Any]


class Pong(NamedTuple):
    """The response to `Ping`. `time_us` is the time by which timers fire, or 0 if the node cannot tell it
    or was not asked."""

    time_us: Natural = 0


class Failure(NamedTuple):
    """An error as it is sent. `fallbacks` are the codes of its base classes, nearest first, so that a
    receiver which does not know `code` still learns whether the request had an effect."""

    code: str
    message: str
    details: dict[str, Any]
    fallbacks: tuple[str, ...] = ()

    @classmethod
    def of(cls, error: AllsourceError) -> Failure:
        """The message for an error."""
        kind: type = type(error)
        return new_tuple(cls, (error.code, error.message, error.details, _base_codes(kind)))

    def error(self) -> AllsourceError:
        """The error, as the most specific class that is known here."""
        return AllsourceError.from_wire(self[:3], self.fallbacks)


@cache
def _base_codes(cls: type[AllsourceError]) -> tuple[str, ...]:
    codes = [base.code for base in cls.__mro__ if issubclass(base, AllsourceError)]
    return tuple([code for code in dict.fromkeys(codes) if code not in (cls.code, AllsourceError.code)])


Result = (
    AppendResult
    | StreamPage
    | PartitionPage
    | TagPage
    | FoundPage
    | MarkState
    | StreamsPage
    | StatsPage
    | TimersPage
    | DeletedPage
    | IdsPage
    | Lag
    | MemberShare
    | ClusterView
    | Pong
    | RowsOffer
    | RowsPage
    | ErasureReceipt
    | HiddenGroups
)
