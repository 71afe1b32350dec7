"""Removes from a response what the user may not see.

A read of a whole partition and a list of all streams include system streams, and the cluster status shows
how much is stored. Users with the role `ops` see all of this. For other users, the events of system streams
are blanked. They keep their positions, because subscribers to a partition count them.

Deletion records stay visible. They name only streams that the reader may read, and a projection needs them
to purge its own copy. A read of a deletion stream itself is filtered in the same way.

A handler's error may quote its event, so a group's records show it only to those who may read that event.
"""

from collections.abc import Callable, Sequence
from copy import replace
from functools import lru_cache, partial
from typing import Any

from allsource.cluster.membership.status import TOKEN_OF
from allsource.cluster.protocol.requests import (
    ChunkSlice,
    ClusterView,
    DescribeCluster,
    FindEventId,
    FoundPage,
    IdsPage,
    ListStreams,
    LookupIds,
    PartitionPage,
    ReadPartition,
    ReadStream,
    ReadTimers,
    Request,
    Result,
    StreamPage,
    StreamsPage,
    TimersPage,
)
from allsource.node.admission.authorization import may_append, refusal
from allsource.node.admission.grants import Rights
from allsource.node.admission.users import User
from allsource.storage.model.chunks import Chunk, pack_chunks, pack_events, unpack_chunk
from allsource.storage.model.deletion.deletions import record_in
from allsource.storage.model.deletion.retention import policy_chunks, stored_policies
from allsource.storage.model.deletion.stored_errors import HIDDEN, error_in, without_error
from allsource.storage.model.errors import AllsourceError
from allsource.storage.model.events import NewEvent
from allsource.storage.model.partition import DELETIONS, GROUPS, POLICY_STREAM, SYSTEM_PREFIX, tag_of

HIDDEN_STREAM, HIDDEN_TYPE = "$hidden", "Hidden"
"""The placeholders for a hidden stream's name and its event types."""
_AFTER_SYSTEM_STREAMS = f"{SYSTEM_PREFIX}\U0010ffff"
"""Sorts after the name of every system stream."""
_INSTRUMENTS: dict[str, Any] = {
    "stored_bytes": 0,
    "insecure_calls": None,
    "retention_holds": [],
    "suspended_policies": None,
    "timers": None,
    "rebalance": None,
    "space": None,
}
_OF_PARTITION = {"commit_index": 0, "last_position": 0, "damaged": None}

Reply = Callable[[Result | AllsourceError], None]


def redacting(user: User, request: Request, reply: Reply) -> Reply:
    """Wrap `reply` to redact the response, or return it unchanged if nothing needs hiding."""
    if not user.is_superuser and _may_have_errors(request) and not user.rights.read_streams.covers_all():
        reply = partial(_reply_without_errors, user.rights, reply)
    if not user.sees_all_policies and _may_have_policies(request):
        reply = partial(_reply_with_own_policies, user, reply)
    if type(request) is ReadStream and request.stream.startswith(DELETIONS):
        if user.is_superuser or user.has("ops"):
            return reply
        return lambda outcome: reply(_readable_records(user.rights, outcome))
    if type(request) is FindEventId and not user.is_superuser:
        return lambda outcome: reply(_readable_events(user, outcome))
    if type(request) is LookupIds and not user.is_superuser:
        stream = request.stream
        return lambda outcome: reply(_visible_appends(user.rights, stream, outcome))
    if type(request) is ReadTimers and not user.is_superuser:
        return lambda outcome: reply(_readable_timers(user.rights, outcome))
    if type(request) is DescribeCluster and (user.limits.tag_bytes is not None or user.namespaces()):
        reply = partial(_reply_for_caller, user, reply)
    if type(request) not in _REDACTED or user.is_superuser or user.has("ops"):
        return reply
    if isinstance(request, DescribeCluster) and user.has("admin"):
        return reply  # an admin needs to see the progress of moves
    if isinstance(request, (ReadPartition, ListStreams)) and request.prefix[:1] == SYSTEM_PREFIX:
        return reply  # the user asked for system streams and was authorized

    return lambda outcome: reply(redact(outcome, user))


_REDACTED = (ReadPartition, ListStreams, DescribeCluster)


def redact(outcome: Result | AllsourceError, user: User) -> Result | AllsourceError:
    """The response without its privileged parts."""
    if isinstance(outcome, PartitionPage):
        slices = outcome.slices
        if any(map(_is_hidden, slices)):
            hidden = {piece.first_position for piece in slices if _is_hidden(piece)}
            labels = tuple([row for row in outcome.labels if row[0] not in hidden])
            return outcome._replace(slices=tuple(map(_blank, slices)), labels=labels)
    elif isinstance(outcome, StreamsPage):
        visible = [info for info in outcome.infos() if info.stream[:1] != SYSTEM_PREFIX]
        next_after = (
            _AFTER_SYSTEM_STREAMS if outcome.next_after[:1] == SYSTEM_PREFIX else outcome.next_after
        )
        return StreamsPage.of(outcome.partition, visible, next_after)
    elif isinstance(outcome, ClusterView):
        return ClusterView(_public_status(outcome.value, user))
    return outcome


def _reply_for_caller(user: User, reply: Reply, outcome: Result | AllsourceError) -> None:
    """From the status, a command that must not stop halfway learns of the user's quota, and an import or a
    relay how to name its marks."""
    if isinstance(outcome, ClusterView):
        prefix = next((each.prefixes[0] for each in user.namespaces("consume")), "")
        outcome = ClusterView({**outcome.value, "tag_bytes": user.limits.tag_bytes, "mark_prefix": prefix})
    reply(outcome)


def _may_have_policies(request: Request) -> bool:
    return type(request) is FindEventId or (type(request) is ReadStream and request.stream == POLICY_STREAM)


def _reply_with_own_policies(user: User, reply: Reply, outcome: Result | AllsourceError) -> None:
    if isinstance(outcome, (StreamPage, PartitionPage)):
        outcome = outcome._replace(slices=tuple([_own_policies(user, each) for each in outcome.slices]))
    reply(outcome)


def _own_policies(user: User, piece: ChunkSlice) -> ChunkSlice:
    if piece.stream != POLICY_STREAM or piece.chunk.count != 1:
        return piece
    [(event_id, kind, data, metadata, _)] = unpack_chunk(piece.chunk)
    seen = tuple([each for each in stored_policies(kind, data) if user.sees_policy(each.prefix)])
    return replace(piece, chunk=policy_chunks(seen, event_id, metadata)[0])


def _own_retention(view: dict[str, Any], user: User) -> dict[str, Any]:
    """What a namespace's user sees of retention in the status. Another's group stays unnamed."""
    holds = []
    for hold in view.get("retention_holds") or ():
        if user.rights.consume.covers(hold["group"]) and user.sees_policy(hold["prefix"]):
            holds.append(hold)
        elif user.rights.delete_streams.covers_all(hold["prefix"]):
            holds.append({**hold, "group": HIDDEN_STREAM})
    if suspended := view.get("suspended_policies"):
        suspended = [each for each in suspended if user.sees_policy(each["prefix"])]
    return {"retention_holds": holds, "suspended_policies": suspended}


def with_erasure_scope(user: User, reply: Reply) -> Reply:
    """Wrap the `reply` of a search to add what the user's erasures by label cover (rule 149)."""
    if (scope := user.erasure_scope) is None or not user.reads_erasure_scope:
        return reply
    return lambda page: reply(page._replace(erasable=scope) if isinstance(page, FoundPage) else page)


def _may_have_errors(request: Request) -> bool:
    """Whether the response can have events of a group's streams. They have no tag, and a search finds only
    readable streams."""
    if isinstance(request, ReadStream):
        return request.stream.startswith(GROUPS)
    return isinstance(request, (ReadPartition, FindEventId))


def _reply_without_errors(rights: Rights, reply: Reply, outcome: Result | AllsourceError) -> None:
    if isinstance(outcome, (StreamPage, PartitionPage)):
        outcome = outcome._replace(slices=tuple([_without_errors(rights, each) for each in outcome.slices]))
    reply(outcome)


def _without_errors(rights: Rights, piece: ChunkSlice) -> ChunkSlice:
    """It covers the whole chunk, since a native client also gets the events outside the slice."""
    events = unpack_chunk(piece.chunk) if piece.stream.startswith(GROUPS) else []
    errors = [error_in(kind, data) for _, kind, data, _, _ in events]
    hidden = [
        at
        for at, error in enumerate(errors)
        if error and not _may_read(rights, error.subject or error.stream)
    ]
    if not hidden:
        return piece

    def packed(*, may_grow: bool) -> tuple[Chunk, ...]:
        shown = list(events)
        for at in hidden:
            event_id, kind, data, metadata, encoding = events[at]
            data = without_error(kind, data, may_grow=may_grow, text=HIDDEN)
            shown[at] = event_id, kind, data, metadata, encoding
        return pack_chunks(shown)

    chunks = packed(may_grow=True)
    return replace(piece, chunk=chunks[0] if len(chunks) == 1 else packed(may_grow=False)[0])


def _readable_records(rights: Rights, outcome: Result | AllsourceError) -> Result | AllsourceError:
    """A page of a deletion stream without the records of streams that the user may not read. A timer
    barrier names no such stream, and an export needs it."""
    if not isinstance(outcome, StreamPage):
        return outcome
    commands = [(piece, record_in(piece.chunk)[0]) for piece in outcome.slices]
    slices = [piece for piece, each in commands if each.is_timer_barrier or _may_read(rights, each.stream)]
    return outcome._replace(slices=tuple(slices), deleted=0)  # a removed record may be of any stream


def _readable_events(user: User, outcome: Result | AllsourceError) -> Result | AllsourceError:
    """A page without the events that the user can read neither in their stream nor under their tag."""
    if not isinstance(outcome, PartitionPage):
        return outcome
    slices = [
        piece
        for piece in outcome.slices
        if _may_read(user.rights, piece.stream) or refusal(user, ReadStream(piece.stream)) is None
    ]
    kept = {piece.first_position for piece in slices}
    labels = tuple([row for row in outcome.labels if row[0] in kept])
    return outcome._replace(slices=tuple(slices), labels=labels)


def _visible_appends(
    rights: Rights, stream: str, outcome: Result | AllsourceError
) -> Result | AllsourceError:
    """A page without the streams that the user may neither read nor write. Only a writer, who would get a
    conflict, learns that another stream has an id."""
    if not isinstance(outcome, IdsPage):
        return outcome
    is_writer, appends = may_append(rights, stream), []
    for append in outcome.appends:
        streams = [
            each
            for each in append.streams
            if each.stream == stream or _may_read(rights, each.stream) or may_append(rights, each.stream)
        ]
        if parts := [part for part in append.parts if part[1] or is_writer]:
            appends.append(append._replace(streams=tuple(streams), parts=tuple(parts)))
    return outcome._replace(appends=tuple(appends))


def _readable_timers(rights: Rights, outcome: Result | AllsourceError) -> Result | AllsourceError:
    if not isinstance(outcome, TimersPage):
        return outcome
    return outcome._replace(
        streams=tuple(row for row in outcome.streams if _may_read(rights, row[0])),
        fired=tuple(row for row in outcome.fired if _may_read(rights, row[0])),
        commands=tuple(row for row in outcome.commands if _may_read(rights, row[0])),
    )


def _may_read(rights: Rights, stream: str) -> bool:
    if stream[:1] == SYSTEM_PREFIX:
        return False
    tag = tag_of(stream)
    return rights.read_streams.covers(stream) or (tag != "" and rights.read_tags.covers(tag))


def _is_hidden(piece: ChunkSlice) -> bool:
    return piece.stream[:1] == SYSTEM_PREFIX and not piece.stream.startswith(DELETIONS)


def _blank(piece: ChunkSlice) -> ChunkSlice:
    if not _is_hidden(piece):
        return piece
    return replace(piece, stream=HIDDEN_STREAM, first_version=1, chunk=_blank_chunk(piece.chunk.count))


@lru_cache(maxsize=256)
def _blank_chunk(count: int) -> Chunk:
    event = NewEvent(HIDDEN_TYPE, b"null", id=bytes(16))
    [chunk] = pack_events([event] * count)
    return chunk


def _may_see(user: User, name: str, prefixes: Sequence[str]) -> bool:
    """Whether a grant names the namespace, or gives a role on the streams of all its prefixes."""
    rights = user.rights
    return any(each.name == name for each in user.namespaces()) or any(
        all(map(streams.covers_all, prefixes))
        for streams in (rights.read_streams, rights.append_streams, rights.delete_streams)
    )


def _public_status(view: dict[str, Any], user: User) -> dict[str, Any]:
    """The cluster status with addresses and leaders, but without sizes, positions, settings, callers and
    the namespaces of others."""
    partitions = [{**each, **_OF_PARTITION} for each in view["partitions"]]
    moves = [
        {**move, "catching_up": [{**each, "missing_entries": None} for each in move["catching_up"]]}
        for move in view.get("moves", ())
    ]
    seen = [each for each in view.get("namespaces", ()) if _may_see(user, each["name"], each["prefixes"])]
    own = (TOKEN_OF.format(user.name), *[f"the namespace {each['name']} " for each in seen])
    warnings = [
        each
        for each in view.get("warnings", ())
        if each["kind"] not in ("settings", "namespace", "token") or each.get("message", "").startswith(own)
    ]
    nodes = [{**each, "catch_up_bytes_per_s": None} for each in view.get("nodes", ())]
    public = {"warnings": warnings, "partitions": partitions, "moves": moves}
    if user.is_in_namespace:
        public |= _own_retention(view, user)
    if view.get("namespaces"):
        public["namespaces"] = seen
    return {**view, **_INSTRUMENTS, **public, **({"nodes": nodes} if nodes else {})}
