"""A sample of everything that goes over the wire, and a pair of connected sessions."""

from collections.abc import Mapping, Sequence

from allsource.cluster.consensus.messages import (
    Append,
    AppendReply,
    CommitNotice,
    Echo,
    EchoReply,
    GroupStatus,
    Heartbeat,
    Message,
    ReadRound,
    ReadRoundReply,
    RequestVote,
    TimeoutNow,
    VoteReply,
)
from allsource.cluster.protocol.frames import ProtocolError
from allsource.cluster.protocol.handshake import AcceptorConfig, DiallerConfig
from allsource.cluster.protocol.incarnations import (
    REMOVED,
    LogEnd,
    Start,
    check_superseded,
    lost_acknowledgement,
)
from allsource.cluster.protocol.node_session import PeerSession, ServerEvent, ServerSession
from allsource.cluster.protocol.requests import (
    AppendedStream,
    AppendPart,
    AppendRequest,
    AppendResult,
    ChunkSlice,
    ClusterView,
    DeletedPage,
    DescribeCluster,
    ErasureReceipt,
    FindEventId,
    GroupHeartbeat,
    HiddenGroup,
    HiddenGroups,
    Lag,
    ListStreams,
    MarkState,
    MemberShare,
    OfferRows,
    OnBehalf,
    PartitionPage,
    PassOn,
    Ping,
    Pong,
    ReadDeleted,
    ReadHiddenGroups,
    ReadLag,
    ReadMark,
    ReadPartition,
    ReadReceipt,
    ReadRows,
    ReadStats,
    ReadStream,
    ReadTag,
    ReadTimers,
    RememberedTimers,
    Request,
    Result,
    RowsOffer,
    RowsPage,
    StatsPage,
    StreamPage,
    StreamsPage,
    TagPage,
    TimersPage,
)
from allsource.cluster.protocol.session import DiallerEvent
from allsource.storage.model.answers import Removals, StreamInfo
from allsource.storage.model.appends.receipts import ReceiptKey
from allsource.storage.model.appends.stored_ids import FoundAppend, IdsPage, LookupIds
from allsource.storage.model.chunks import ZSTD, Chunk, pack_events
from allsource.storage.model.command_keys import CommandKeys
from allsource.storage.model.deletion.deleted_parts import DeletedPart, Remembered
from allsource.storage.model.deletion.erasure_receipt import DataCopy
from allsource.storage.model.entry import CONFIG, EVENTS, NOOP, Configuration, Entry, Mark, make_entry
from allsource.storage.model.errors import (
    AllsourceError,
    HistoryChanged,
    MarkRefused,
    NotOwner,
    OutcomeUnknown,
    WrongExpectedTag,
    WrongExpectedVersion,
)
from allsource.storage.model.events import NewEvent
from allsource.storage.model.identity import Identity
from allsource.storage.model.labels import Match
from allsource.storage.model.reads.finding import FindEvents, FoundPage, Scope
from allsource.storage.model.timer_state.timer_records import StoredTimer
from allsource.storage.model.timers import (
    CancelTimer,
    Cause,
    Edition,
    FiredTimers,
    Firing,
    SetTimer,
    point_of,
)
from tests.storage.logs import new_append

SECRET = "the cluster's secret"
CLIENT_SECRET = "the clients' secret"
CLUSTER = "5d0c2b3e"
N1 = Identity(CLUSTER, "n1", "replica-1", 4)
N2 = Identity(CLUSTER, "n2", "replica-2", 7)
ADDRESSES = {"n1": ("127.0.0.1", 7101), "n2": ("127.0.0.1", 7102)}
NONCE_1, NONCE_2 = b"1" * 32, b"2" * 32

CHUNKS = pack_events(
    [
        NewEvent.json("Opened", {"owner": "Ada"}, id=b"the first id, 16"),
        NewEvent("Seen", b"\x00\xff", b"m", 1, b"the second, 16 b"),
    ]
)
(CHUNK,) = CHUNKS
SQUEEZED = Chunk(
    1,
    2033,
    ZSTD,
    bytes.fromhex(
        "28b52ffd60f10655010024029195c41073717565657a6564206576656e742031a45365656ec507d2"
        "227822c40000010032ff0327"
    ),
)
"""One event as compressed by one release of zstd. Other releases may produce other bytes."""


def zstd_that_claims(size: int) -> bytes:
    """An empty zstd frame that declares this content size (RFC 8878, 3.1.1.1)."""
    return b"\x28\xb5\x2f\xfd" + b"\xe0" + size.to_bytes(8, "little") + b"\x01\x00\x00"


MARKS = (Mark("a consumer", 7, 1), Mark("$own", 2**63 - 1, 2**63 - 1))

REQUESTS: list[Request] = [
    AppendRequest((AppendPart("account-1", -1, CHUNKS),)),
    AppendRequest(
        (AppendPart("{t}-1", 0, CHUNKS), AppendPart("{t}-2", 2**63 - 1, (SQUEEZED, *CHUNKS))),
        2**63 - 1,
        MARKS,
        65_535,
    ),
    AppendRequest((), -1, MARKS, 0),
    AppendRequest(()),
    ReadStream("account-1"),
    ReadStream("ü" * 64, 7, 0, False, ("Opened",), ("Seen", "Read"), 2**63 - 1, True, "3:99"),
    ReadPartition(31),
    ReadPartition(0, 2**63 - 1, 5, False, "ü", ("Opened", "Seen"), ("Read",), 1, 2**63 - 1, True, "0:1"),
    DescribeCluster(),
    PassOn(AppendRequest((AppendPart("account-1", -1, CHUNKS),), 3, MARKS[:1])),
    PassOn(ReadStream("account-1", 3)),
    ReadTag("t"),
    ReadTag("ü" * 64, 7, 0, False, ("Opened", "Seen"), ("Read",), True, "3:99"),
    ReadMark(31, "a consumer"),
    ReadMark(0, "$own", True, "0:1"),
    ListStreams(31),
    ListStreams(0, "ü", "order-7 ", 2**63 - 1, True, "0:1"),
    ReadStats(31),
    ReadStats(0, "order-7", True, "0:1"),
    PassOn(ListStreams(3)),
    PassOn(ReadStats(3)),
    PassOn(ReadTag("t", 3)),
    PassOn(ReadMark(3, "a consumer")),
    GroupHeartbeat("billing"),
    GroupHeartbeat("ü" * 32, "a member", (0, 31), 2**63 - 1, True),
    PassOn(GroupHeartbeat("billing", "a member", (5,))),
    Ping(),
    OnBehalf("orders", AppendRequest((AppendPart("account-1", -1, CHUNKS),), 3, MARKS[:1])),
    OnBehalf("ü", ReadStream("account-1", 3)),
    OnBehalf("orders", PassOn(GroupHeartbeat("billing", "a member", (5,)))),
    ReadLag(3, 2, "order-", ("Paid",), ("Viewed",), True),
    AppendRequest((AppendPart("account-1", -1, CHUNKS),), timestamp_us=1_700_000_000_000_000),
    ReadStream("account-1", history=0),
    ReadPartition(31, history=2**21 - 1),
    ReadPartition(31, prefix="order-", notices=True),
    OnBehalf("orders", PassOn(ReadTag("t", history=7))),
    FindEventId(3, b"an id of 16 byte", 70),
    FindEvents(3, ("customer:7",)),
    FindEvents(3, ("a", "ü"), "t", 5, 9, False, ("A",), ("B",), 1, 2, scope=Scope(("s",), ("o-",), (), ())),
    ReadTag("t", query=(Match(["course:1"], ["Enrolled"]), Match())),
    ReadTag("t", query=()),
    ReadTimers(3, "order-1"),
    ReadTimers(3, after="a", by_time=True, at_position=9),
    AppendRequest(
        (),
        timers=(SetTimer("order-1", "payment", 5, True, (CHUNK,), ("a",)),),
        cancelled_timers=(CancelTimer("order-1", "reminder", b"an id of 16 byte"),),
    ),
    AppendRequest((), partition=3, firing=Firing(7)),
    AppendRequest(
        (),
        fired_timers=FiredTimers(
            "order-1",
            (b"8 bytes!",),
            (b"an older",),
            2,
            (bytes(24),),
            b"a digest",
            (b"its name",),
            b"a source",
            4,
            bytes(26),
            Edition(6, 7),
            bytes(16),
            b"a finger",
        ),
    ),
    AppendRequest((), repeated_timers=(("order-1", "payment"),)),
    ReadTimers(3, at_position=9, fired_after=0),
    AppendRequest(
        (),
        cause=Cause(
            b"consumer", point_of(7, 1, 2), point_of(8, 1, 5), 3, False, True, True, (0, 1), (0, 5)
        ),
    ),
    AppendRequest((), remembered=Remembered((DeletedPart(4, 2, bytes(16), ("A", "B")),), 7)),
    ReadDeleted(3, 1, 9, "t", "o", ("oa", "ob")),
    AppendRequest((), receipt=ReceiptKey(7, 8, 9)),
    AppendRequest((), marks_history=7, keeps_ids=True),
    AppendRequest((), compares_data=True),
    LookupIds("order-1", (bytes(16),), True),
    AppendRequest((), own_key=bytes(8)),
    OfferRows(3, ""),
    ReadRows(3, "a checkpoint", b"a cursor"),
    ReadReceipt("1-2-abcdef", True, ("a directory",)),
    AppendRequest((), from_handler=True),
    AppendRequest((), commands=CommandKeys("order-1", bytes(13))),
    ReadReceipt(prefixes=("shop-", "{shop-")),
    ReadHiddenGroups(),
]

RUN = ChunkSlice("account-1", 1, 10, 0, 1_700_000_000_000_000, 0, 2, CHUNK)
TAGGED = ChunkSlice("{t}-1", 8, 11, 2**63 - 1, 1_700_000_000_000_000, 1, 1, CHUNK)
RESULTS: list[Result | AllsourceError] = [
    AppendResult(3, 12, 20, 21, (AppendedStream("account-{1}", 1, 2),), False, 7),
    AppendResult(3, 12, 20, 21, (AppendedStream("a", 1, 1), AppendedStream("b", 2, 2)), True),
    AppendResult(3, 12, 20, 19, (), False),
    StreamPage("account-1", 3, 2, 1, 2, 0, True, (RUN, RUN)),
    StreamPage("account-1", 3, 2, 1, 2, 1, False, ()),
    PartitionPage(3, 21, 22, True, (RUN, TAGGED)),
    PartitionPage(3, 21, 0, False, ()),
    ClusterView({"nodes": [{"id": "n1", "state": "up"}], "partitions": []}),
    WrongExpectedVersion("account-1", "no_stream", 2),
    NotOwner("ask n2", owner="n2"),
    OutcomeUnknown("perhaps"),
    TagPage("t", 3, 9, 4, True, (TAGGED,)),
    TagPage("t", 3, 0, 0, False, ()),
    MarkState(3, "a consumer", 7, 1, 12),
    StreamsPage(3, (StreamInfo("account-1", 3, 2, 1, 2), StreamInfo("ü", 3, 2**63 - 1, 1, 1)), "ü"),
    StreamsPage(3, (), ""),
    StatsPage(3, 2, 9, 7, 1, 2, "account-1"),
    WrongExpectedTag("t", 3, 9),
    MarkRefused("a consumer", 7, 1),
    MemberShare("billing", False, 3, (0, 31), ((0, "a member"), (31, "a member"), (5, "another"))),
    MemberShare("billing", True, 0, (), ()),
    Pong(),
    Lag(3, 9, 7, False),
    StreamPage("account-1", 3, 2, 1, 2, 0, True, (RUN,), deleted=4),
    StreamPage("account-1", 3, 9, 1, 2, 0, True, (), first_version=5, removals=Removals(5, True, 2)),
    PartitionPage(3, 21, 22, True, (), deleted=21),
    TagPage("t", 3, 9, 4, True, (TAGGED,), deleted=1),
    StreamsPage(3, (StreamInfo("account-1", 3, 9, 1, 2),), "", first_versions=(("account-1", 5),)),
    HistoryChanged("restored", forks=[[4, 7]]),
    FoundPage(3, 21, 12, 1_700_000_000_000_000, True, (RUN, TAGGED), ((10, ("a", "ü")),), False),
    StreamPage("account-1", 3, 2, 1, 2, 0, True, (RUN,), labels=((10, ("a",)),)),
    PartitionPage(3, 21, 22, True, (RUN, TAGGED), deleted=1, labels=((11, ("a",)),)),
    TagPage("t", 3, 9, 4, True, (TAGGED,), labels=((11, ("a",)),)),
    TimersPage(
        3, 9, (("order-1", (StoredTimer("payment", 5, (bytes(16), "T", b"1", b"", 0), ("a",)),)),), "a"
    ),
    TimersPage(
        3,
        9,
        (),
        "",
        (
            RememberedTimers(
                "order-1",
                (b"8 bytes!",),
                (bytes(24),),
                b"a digest",
                4,
                bytes(26),
                Edition(6, 7),
                b"a finger",
            ),
        ),
        12,
    ),
    DeletedPage(3, (("order-1", DeletedPart(4, 2, bytes(16), ("A", "B"))),), 9),
    IdsPage(3, 1, (FoundAppend(7, 8, 9, (AppendedStream("order-1", 4, 5),), 2, 6, ((0, 4, 5),)),), True),
    IdsPage(3, 1, (), False, bytes(13)),
    TimersPage(3, 9, (), "", commands=(CommandKeys("order-1", bytes(13)),)),
    RowsOffer(b"an offer"),
    RowsPage((b"a batch", b"another"), b"a cursor"),
    ErasureReceipt("1-2-abcdef", (DataCopy("replicas", "n1", "it is down", "start it"),), ("dumps",)),
    MemberShare("billing", True, 3, (), ((0, "a member"),), (("a member", 9), ("another", 0)), True),
    MemberShare("billing", True, 3, (), (), ()),
    ErasureReceipt("1-2-abcdef", (), (), ("shop",), 5),
    HiddenGroups((HiddenGroup("warehouse", ("",), ("T",), ("U",), (3, 0)),)),
]


def entries(partition: int, first: int, count: int) -> list[Entry]:
    """`count` entries of every kind in turn, from index `first`."""
    return [entry(partition, index, (EVENTS, NOOP, CONFIG)[(index - first) % 3]) for index in
            range(first, first + count)]  # fmt: skip


def entry(partition: int, index: int, kind: int = EVENTS) -> Entry:
    """An EVENTS entry has two appends: one with two streams and a mark, and one with only a mark."""
    tagged = ("{t}-1", index, index + 1, [SQUEEZED])
    appends = [
        new_append(("account-1", index, 0, CHUNKS), tagged, marks=MARKS[:1]),
        new_append(marks=MARKS[1:]),
    ]
    return make_entry(
        partition=partition,
        index=index,
        term=2,
        kind=kind,
        first_position=index * 10,
        timestamp_us=1,
        appends=appends if kind == EVENTS else (),
        payload=Configuration(("n1", "n2")).encode() if kind == CONFIG else b"",
    )


MESSAGES: list[Message] = [
    RequestVote(1, 2, 3, 4, True, False),
    VoteReply(1, 2, True, False),
    Append(5, 3, 9, 2, 8, entries(5, 10, 4)),
    Append(5, 3, 9, 2, 8, []),
    AppendReply(1, 2, False, 4, 5, 6),
    CommitNotice(1, 2, 3),
    TimeoutNow(31, 2**63 - 1),
    ReadRound(77, [(1, 2), (3, 4)]),
    ReadRoundReply(77, [(1, 4, 0), (3, 2, 17)]),
    Echo((3 << 32) + 5),
    EchoReply((3 << 32) + 5),
]

BEAT = Heartbeat(
    12,
    [GroupStatus(0, 1, "n1", 2, 3, False), GroupStatus(31, 3, "", 2**40, 2**41, True)],
    hears=("n2", "n3"),
    damaged=(7,),
    wall_us=1_800_000_000_000_000,
)


START_1 = Start("replica-1", 4, b"start four of n1")
START_2 = Start("replica-2", 7, b"start 7 of n two")


class Memory:
    """A fake of what a node remembers about starts. `starts` holds its own nonces, by number."""

    def __init__(
        self,
        *starts: Start,
        known: Mapping[str, Start] | None = None,
        log_ends: Sequence[LogEnd] = (),
        acknowledged: Sequence[LogEnd] = (),
        removed: Sequence[str] = (),
    ) -> None:
        self.starts = {start.incarnation: start.nonce for start in starts}
        self.known = dict(known or {})
        self.ends = log_ends
        self.acknowledged = acknowledged
        self.removed = removed

    def nonce_of(self, incarnation: int) -> bytes | None:
        return self.starts.get(incarnation)

    def log_ends(self) -> Sequence[LogEnd]:
        return self.ends

    def remembered(self) -> Mapping[str, Start]:
        return self.known

    def refusal_of(self, peer: str, replica_id: str) -> ProtocolError | None:
        return ProtocolError(REMOVED, f"{peer} was taken out") if replica_id in self.removed else None

    def meet(
        self, peer: str, start: Start, log_ends: Sequence[LogEnd], asked: Start | None
    ) -> ProtocolError | None:
        if self.known.get(peer) == start:
            return None
        refusal = check_superseded(peer, start, asked, self.known.get(peer)) or lost_acknowledgement(
            peer, self.acknowledged, log_ends
        )
        if refusal is None:
            self.known[peer] = start
        return refusal


def acceptor(**changes: object) -> AcceptorConfig:
    """The configuration of n2's server."""
    values: dict[str, object] = {
        "secret": SECRET,
        "client_secret": CLIENT_SECRET,
        "identity": N2,
        "addresses": ADDRESSES,
        "partition_count": 32,
        "memory": Memory(START_2),
    }
    return AcceptorConfig(**{**values, **changes})  # type: ignore[arg-type]


def dialler(**changes: object) -> DiallerConfig:
    """The configuration of n1's link to n2."""
    values: dict[str, object] = {
        "secret": SECRET,
        "identity": N1,
        "expected_node": "n2",
        "memory": Memory(START_1),
    }
    return DiallerConfig(**{**values, **changes})  # type: ignore[arg-type]


def client() -> DiallerConfig:
    return DiallerConfig.client(CLIENT_SECRET)


def deliver(
    sender: PeerSession | ServerSession, receiver: PeerSession | ServerSession
) -> list[DiallerEvent | ServerEvent]:
    """Everything that `sender` has queued, as `receiver` decodes it."""
    return list(receiver.receive(b"".join(sender.take())))


def pair(
    dial: DiallerConfig | None = None, accept: AcceptorConfig | None = None
) -> tuple[PeerSession, ServerSession]:
    """Two sessions after their handshake. Raises the `ProtocolError` of the side that rejects it.

    The dialling session can send peer-only frames, whatever its role.
    """
    one = PeerSession(dial or client(), NONCE_1)
    other = ServerSession(accept or acceptor(), NONCE_2)
    for _ in range(3):
        deliver(one, other)
        deliver(other, one)
    return one, other
