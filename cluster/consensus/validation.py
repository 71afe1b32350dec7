"""Validates messages from peers before they change any state (rule 38).

Authentication proves that a peer belongs to the cluster, not that it is correct. Its disk may have lost its
votes and log, it may have a bug, or the cluster secret may have leaked. Any message that a correct peer
cannot send raises `ProtocolViolation`, which closes that connection and has no other effect. Assertions are
reserved for our own logic.

The bounds are far above what a cluster can reach, and low enough that sums never overflow (a record has 64
bits for each number, the wire format 63).
"""

from allsource.cluster.consensus.messages import (
    Append,
    AppendReply,
    CommitNotice,
    EchoReply,
    GroupStatus,
    RequestVote,
)
from allsource.storage.model.entry import GAP, Entry, make_gap
from allsource.storage.model.errors import AllsourceError

TERM_JUMP_MAX = 1 << 32
"""How far a peer's term may exceed our own. Each election raises the term by one, and only with a
majority's consent (pre-vote). To fall this far behind in a year, a replica would have to miss an election
every seven milliseconds."""
MISSED_TERMS_MAX = 1 << 20
"""How many terms a replica may have missed when its log is recovered by force (rule 30). The recovery skips
that many, so that no entry of a missed term can pass for the entry that it writes."""
TERM_MAX = 1 << 62
"""The highest term. Reaching it takes a billion of the largest jumps."""
INDEX_MAX = 1 << 48
"""The upper bound of indexes, positions and versions: one per microsecond for nine years."""
TIMESTAMP_US_MAX = 253_402_300_799_999_999
"""The end of the year 9999, the latest date that most programming languages can represent."""


class ProtocolViolation(AllsourceError):
    """A peer sent a message that no correct peer can send. The transport closes the connection."""

    code = "nonsense"


SURPLUS = "this replica has committed events that unsafe-recover gave up on another node"
"""The prefix of such a replica's damage report. No other replica has those events, so no node erases it
automatically."""


def was_forced_since(term: int, last_term: int) -> bool:
    """Whether a leader of `term` continues a log that was recovered by force after our own ended in
    `last_term`. Only such a leader may contradict a committed entry."""
    return term - last_term > MISSED_TERMS_MAX // 2


def check_term(term: int, own_term: int, partition: int) -> None:
    """Reject a term that is too far above our `own_term` to result from elections."""
    if term > own_term + TERM_JUMP_MAX or term > TERM_MAX:
        raise ProtocolViolation(
            f"partition {partition}: term {term} is implausibly far above our term {own_term}"
        )


def check_append(message: Append) -> None:
    """Reject an append that is inconsistent in itself, regardless of our log."""
    partition, term = message.partition, message.prev_term
    if term > message.term:
        raise ProtocolViolation(
            f"partition {partition}: an append of term {message.term} cannot follow entry "
            f"{message.prev_index}/{term}"
        )
    if message.commit > INDEX_MAX:
        raise ProtocolViolation(f"partition {partition}: implausible commit index {message.commit}")
    index = message.prev_index
    before: Entry | None = None
    for entry in message.entries:
        index += 1
        # Only the first entry may be a gap that begins before the append does, in the gap's own term.
        begins_here = entry.first_index == index or (
            before is None and entry.first_index <= index <= entry.index and entry.term == term
        )
        if not begins_here or not term <= entry.term <= message.term:
            raise ProtocolViolation(
                f"partition {partition}: entry {entry.index}/{entry.term} in an append of term "
                f"{message.term}; expected index {index} and a term of at least {term}"
            )
        if entry.kind == GAP and entry.index > message.commit:
            raise ProtocolViolation(
                f"partition {partition}: a gap up to {entry.index}, past the commit index {message.commit}"
            )
        if before is not None:
            check_follows(entry, before.next_position, before.timestamp_us)
        index, term, before = entry.index, entry.term, entry
    if index > INDEX_MAX:
        raise ProtocolViolation(f"partition {partition}: implausible index {index}")


def rest_of_gap(gap: Entry, last_index: int, next_position: int) -> Entry:
    """The part of a gap that continues a log which ends inside it."""
    if not gap.first_position <= next_position <= gap.next_position:
        raise ProtocolViolation(
            f"the gap {gap.partition}/{gap.index} covers positions {gap.first_position} to "
            f"{gap.next_position - 1}; the log inside it ends at {next_position - 1}"
        )
    return make_gap(gap, last_index + 1, next_position)


def check_follows(entry: Entry, next_position: int, timestamp_us: int) -> None:
    """Reject an entry whose position or timestamp does not continue the log."""
    if (
        entry.first_position != next_position
        or next_position + entry.count > INDEX_MAX
        or not timestamp_us <= entry.timestamp_us <= TIMESTAMP_US_MAX
    ):
        raise ProtocolViolation(
            f"entry {entry.partition}/{entry.index} begins at position {entry.first_position} and time "
            f"{entry.timestamp_us}; the log before it ends at {next_position - 1} and {timestamp_us}"
        )


def check_reply(reply: AppendReply, last_index: int) -> None:
    """Reject a reply about entries that this leader's log does not contain."""
    if reply.accepted and reply.index > last_index:
        raise ProtocolViolation(
            f"partition {reply.partition}: the peer acknowledges entry {reply.index}, but the log ends "
            f"at {last_index}"
        )
    if not reply.accepted and not reply.index <= reply.prev_index <= last_index:
        raise ProtocolViolation(
            f"partition {reply.partition}: the peer rejects an append after {reply.prev_index} and asks "
            f"for one after {reply.index}; the log ends at {last_index}"
        )


def check_vote(request: RequestVote) -> None:
    """Reject a candidate whose log is newer than its term."""
    if request.last_term > request.term or request.last_index > INDEX_MAX:
        raise ProtocolViolation(
            f"partition {request.partition}: a candidate of term {request.term} with a log up to "
            f"{request.last_index}/{request.last_term}"
        )


def check_commit(report: CommitNotice | GroupStatus) -> None:
    """Reject an impossibly high commit index."""
    if report.commit > INDEX_MAX:
        raise ProtocolViolation(f"partition {report.partition}: implausible commit index {report.commit}")


def check_echo(reply: EchoReply, newest: int) -> None:
    """Reject a reply to an echo that this node has not sent. `newest` is the number of its last echo."""
    if reply.number > newest:
        raise ProtocolViolation(
            f"the peer replies to echo {reply.number}, but the last echo sent was {newest}"
        )
