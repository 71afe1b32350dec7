"""Decides whether a user may make a request, for both APIs.

A grant of the required role must cover everything that the request touches. An append touches its marks,
the streams of its events and timers, and their tags. It reads the streams of its checks and the tag of its
condition. A read touches its stream, its tag, or all streams with its prefix. A deletion touches the stream
that it names. Nothing is looked up, so a denial does not reveal what exists. The denial of a prefix names
the part of it that the grants cover, which a listing then asks for (`cluster.protocol.listing`).

System streams begin with `$`. Those of a consumer group are open to its consumers. The role `ops` may read
all of them and see each group's progress.
"""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from allsource.cluster.protocol.requests import (
    AppendRequest,
    DescribeCluster,
    FindEventId,
    FindEvents,
    GroupHeartbeat,
    ListStreams,
    LookupIds,
    OfferRows,
    OnBehalf,
    PassOn,
    Ping,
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
    Request,
)
from allsource.node.admission.grants import Coverage, Rights, Role
from allsource.node.admission.holds import held_by
from allsource.node.admission.users import User
from allsource.storage.model.appends.append import deletion_in
from allsource.storage.model.appends.append_fields import Grant, options_in
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.deletion.deletions import ERASURE_MARKS, LABEL_ERASURE_MARK
from allsource.storage.model.deletion.label_erasures import WITHIN
from allsource.storage.model.errors import AccessDenied, Corrupt, InvalidRequest
from allsource.storage.model.partition import (
    DELETIONS,
    GROUPS,
    KEPT_IDS_MARK,
    POLICY_STREAM,
    RECEIPT_MARKS,
    STREAM_ID_BYTES_MAX,
    SYSTEM_PREFIX,
    tag_of,
)
from allsource.storage.model.reads.finding import Scope
from allsource.storage.model.stream_names.groups import (
    NAME_BYTES_MAX,
    group_owning,
    owner_of_mark,
    stream_of_group,
)
from allsource.storage.model.stream_names.import_marks import is_mark_of
from allsource.storage.model.stream_names.namespaces import own_prefixes

_PREFIXES_SHOWN = 8


class MissingGrant(NamedTuple):
    """A role that a user lacks, and what it is needed on."""

    role: Role
    what: str = ""
    """The kind of name, such as `stream`. Empty for a role that is not granted on names."""
    name: str = ""
    advice: str = ""
    """What to do, if the missing grant does not show it."""
    granted: Coverage | None = None
    """If it is about all streams with a prefix, those of them that the user may read."""

    def __str__(self) -> str:
        name = f" {self.name[:STREAM_ID_BYTES_MAX]!r}" if self.name else ""
        return f"the role {self.role}{f' on {self.what}' if self.what else ''}{name}"


def refusal(user: User, request: Request) -> AccessDenied | None:
    """The error if the user may not make this request, else None."""
    if user.is_superuser:
        return None
    lack = CHECKS[type(request)](user.rights, request)
    if lack is None and type(request) is AppendRequest and user.is_in_namespace:
        lack = _hold(user.rights, request)
    return None if lack is None else denied(user, lack)


def scoped(user: User, request: FindEvents) -> FindEvents:
    """The search, limited to the streams that the user may read by their names or under their tags.

    The replica applies the scope. If the page were redacted afterwards, its end would reveal where the
    hidden events are.
    """
    streams, tags = user.rights.read_streams, user.rights.read_tags
    if streams.covers_all() or (request.tag and tags.covers(request.tag)):
        return request._replace(scope=None)
    scope = Scope(tuple(streams.whole), streams.beginnings, tuple(tags.whole), tags.beginnings)
    return request._replace(scope=scope)


def is_label_request(request: Request) -> bool:
    """Whether it reads `LABEL_ERASURE_MARK`, or records an erasure by label and does nothing else."""
    if type(request) is ReadMark:
        return request.name == LABEL_ERASURE_MARK and request.partition == 0
    if not (type(request) is AppendRequest and request.marks):
        return False
    first, *others = request.marks
    is_record = first.name == LABEL_ERASURE_MARK and all(mark.name.startswith(WITHIN) for mark in others)
    return is_record and request.partition == 0 and not (request.parts or request.timers)


def denied(user: User, lack: MissingGrant) -> AccessDenied:
    """The error for a missing grant. It says what an operator would have to grant."""
    problem = f"user {user.name} may not do this: it needs {lack}, which the users file does not grant"
    if lack.name and (namespaces := user.namespaces(lack.role)):
        prefixes = " or ".join(repr(prefix) for each in namespaces for prefix in each.prefixes)
        lack = lack._replace(advice=f"Use a name that begins with {prefixes}")
    details: dict[str, Any] = {"role": lack.role}
    if (granted := lack.granted) is not None and not granted.is_empty:
        details |= {"granted_prefixes": list(granted.beginnings), "granted_streams": sorted(granted.whole)}
    return AccessDenied(f"{problem}. {lack.advice}" if lack.advice else problem, **details)


def _append(rights: Rights, request: AppendRequest) -> MissingGrant | None:
    for part in request.parts:
        stream = part.stream
        if stream[:1] == SYSTEM_PREFIX:
            if stream.startswith(DELETIONS):
                return _deletion(rights, request, stream)
            group = group_owning(stream)
            if not group:
                return MissingGrant("append", "the system stream", stream)
            if not rights.consume.covers(group):
                return MissingGrant("consume", "group", group)
        elif (lack := _append_to(rights, stream)) is not None:
            return lack
    if is_label_request(request):  # the node decides what it moves
        return None if "delete" in rights.roles else MissingGrant("delete")
    if request.marks and request.checks:
        stream = request.checks[0].stream
        marks = [mark for mark in request.marks if not _imports(rights, mark.name, stream)]
        request = request._replace(marks=tuple(marks))
    return _options(rights, request)


def _imports(rights: Rights, mark: str, stream: str) -> bool:
    """Whether it is an import's mark of this stream, to which the user may append."""
    return is_mark_of(mark, stream) and may_append(rights, stream)


def _guards_erasures(rights: Rights, mark: str, *roles: Role) -> bool:
    """Whether one of these roles covers the mark. In a namespace, it covers none of other streams."""
    granted = rights.roles if mark == LABEL_ERASURE_MARK else rights.plain_roles
    return mark.startswith(ERASURE_MARKS) and not granted.isdisjoint(roles)


def _hold(rights: Rights, request: AppendRequest) -> MissingGrant | None:
    """Check that the user may read what the append makes retention keep."""
    if rights.read_streams.covers_all():
        return None
    try:
        return next(filter(None, (CHECKS[type(read)](rights, read) for read in held_by(request))), None)
    except Corrupt:
        return MissingGrant("read", "all streams", advice="The append has a malformed record of a group")


def _append_to(rights: Rights, stream: str) -> MissingGrant | None:
    if not rights.append_streams.covers(stream):
        return MissingGrant("append", "stream", stream)
    if "{" in stream and (tag := tag_of(stream)) and not rights.append_tags.covers(tag):
        return MissingGrant("append", "tag", tag)
    return None


def _move_mark(rights: Rights, name: str) -> MissingGrant | None:
    if name.startswith(RECEIPT_MARKS) and "admin" not in rights.roles:
        return MissingGrant("admin")
    if name.startswith(LABEL_ERASURE_MARK):
        return None if rights.delete_streams.covers_all() else MissingGrant("delete", "all streams")
    if _guards_erasures(rights, name, "delete"):
        return None
    owner = owner_of_mark(name)
    return None if rights.consume.covers(owner) else MissingGrant("consume", "mark or group", owner)


_GRANTS: dict[Grant, Callable[[Rights, str], MissingGrant | None]] = {
    Grant.APPEND_TO_STREAM: _append_to,
    Grant.MOVE_MARK: _move_mark,
    Grant.READ_STREAM: lambda rights, stream: _read_stream(rights, ReadStream(stream, limit=1)),
    Grant.READ_TAG: lambda rights, tag: (
        None if rights.read_tags.covers(tag) else MissingGrant("read", "tag", tag)
    ),
    Grant.ADMINISTER: lambda rights, _: None if "admin" in rights.roles else MissingGrant("admin"),
}


def _options(rights: Rights, request: AppendRequest) -> MissingGrant | None:
    """Check everything in an append except its parts."""
    for field in options_in(request):
        if field.grant is not None:
            for name in field.names(request):
                if (lack := _GRANTS[field.grant](rights, name)) is not None:
                    return lack
    return None


def _deletion(rights: Rights, request: AppendRequest, records: str) -> MissingGrant | None:
    """Check an append to the deletion stream `records`, which must carry one command and nothing else."""
    try:
        command = deletion_in(request)
    except InvalidRequest:
        command = None
    if command is None:
        return MissingGrant("append", "the system stream", records)
    if command.is_timer_barrier:  # it removes nothing
        return _options(rights, request) if "delete" in rights.roles else MissingGrant("delete")
    stream = command.stream
    if stream[:1] == SYSTEM_PREFIX:
        return MissingGrant("delete", "the system stream", stream)
    if not rights.delete_streams.covers(stream):
        return MissingGrant("delete", "stream", stream)
    if (lack := _options(rights, request)) is not None:
        return lack
    if command.skip_to or command.deleted_at:  # it can create the stream, or take versions and tag numbers
        return _append(rights, AppendRequest((request.parts[0]._replace(stream=stream),)))
    return None


def _read_stream(rights: Rights, request: ReadStream) -> MissingGrant | None:
    stream = request.stream
    if stream[:1] == SYSTEM_PREFIX:
        if stream == POLICY_STREAM and "ops" not in rights.roles:
            return None if "delete" in rights.roles else MissingGrant("delete")
        if stream.startswith(DELETIONS) and _is_lookup(request) and rights.roles & {"read", "append"}:
            return None  # `redaction` removes the records of streams that the user may not read
        return _read_own(rights, group_owning(stream))
    return None if rights.read_streams.covers(stream) else MissingGrant("read", "stream", stream)


def _is_lookup(request: ReadStream) -> bool:
    """Whether it reads the metadata, or backward without a filter, as `export` and `import` do. The pages
    of another read could reveal the type or the time of a hidden record."""
    is_filtered = request.types or request.not_types or request.until_us
    return not (is_filtered or request.waits or (request.forward and request.limit))


def _read_own(rights: Rights, group: str) -> MissingGrant | None:
    if "ops" in rights.roles or (group and rights.consume.covers(group)):
        return None
    return MissingGrant("consume", "group", group) if group else MissingGrant("ops")


def _read_partition(rights: Rights, request: ReadPartition) -> MissingGrant | None:
    if request.forward and request.from_position == NUMBER_MAX and not _has_nothing(rights):
        return None  # reads past the last event, so it reveals only the event count, as any page does
    return _read_all(rights, request)


def _has_nothing(rights: Rights) -> bool:
    return rights.read_streams.is_empty and rights.consume.is_empty and "ops" not in rights.roles


def _read_all(
    rights: Rights, request: ReadPartition | ListStreams | ReadLag | ReadDeleted
) -> MissingGrant | None:
    """Check access to all streams with each prefix."""
    if isinstance(request, ListStreams) or not request.prefixes:
        return _read_prefix(rights, request.prefix)
    return next(filter(None, (_read_prefix(rights, prefix) for prefix in request.prefixes)), None)


def _read_prefix(rights: Rights, prefix: str) -> MissingGrant | None:
    if prefix[:1] == SYSTEM_PREFIX:
        return _read_all_own(rights, prefix)
    if rights.read_streams.covers_all(prefix):
        return None
    granted = rights.read_streams.under(prefix)
    advice = "Such a grant ends in *" if prefix else "To need less, select the streams with a prefix"
    if usable := own_prefixes(granted.beginnings):
        more = ", ..." if usable[_PREFIXES_SHOWN:] else ""
        advice = f"Select a prefix that it may read: {', '.join(map(repr, usable[:_PREFIXES_SHOWN]))}{more}"
    what = "all streams that begin with" if prefix else "all streams"
    return MissingGrant("read", what, prefix, advice, granted)


def _read_all_own(rights: Rights, prefix: str) -> MissingGrant | None:
    if "ops" in rights.roles:
        return None
    if not prefix.startswith(GROUPS):
        return MissingGrant("ops")
    group, slash, _ = prefix[len(GROUPS) :].partition("/")
    if rights.consume.covers(group) if slash else rights.consume.covers_all(group):
        return None
    granted = None if slash else _streams_of_groups(rights.consume.under(group))
    what = "all groups that begin with" if group else "all groups"
    return MissingGrant("consume", what, group, granted=granted)


def _streams_of_groups(groups: Coverage) -> Coverage:
    """The groups' own streams. A grant can also name marks, whose names no group can have."""
    whole, beginnings = (
        [
            stream_of_group(name)
            for name in names
            if "/" not in name and len(name.encode()) <= NAME_BYTES_MAX
        ]
        for names in groups
    )
    return Coverage(frozenset(whole), tuple(beginnings))


def _read_timers(rights: Rights, request: ReadTimers) -> MissingGrant | None:
    """`redaction` removes the streams that the user may not read from a page of the partition."""
    if request.stream:
        return _read_stream(rights, ReadStream(request.stream))
    return None if "read" in rights.roles else MissingGrant("read")


def _read_deleted(rights: Rights, request: ReadDeleted) -> MissingGrant | None:
    """It needs what a read of the same events would."""
    return _read_tag(rights, ReadTag(request.tag)) if request.tag else _read_all(rights, request)


def may_append(rights: Rights, stream: str) -> bool:
    """Whether the user may append events to the stream, which is not a system stream."""
    return stream[:1] != SYSTEM_PREFIX and _append_to(rights, stream) is None


def _look_up(rights: Rights, request: LookupIds) -> MissingGrant | None:
    """The response has no events, and a retry tells a writer the same."""
    return None if may_append(rights, request.stream) else _read_stream(rights, ReadStream(request.stream))


def _read_stats(rights: Rights, request: ReadStats) -> MissingGrant | None:
    return (
        None
        if rights.read_streams.covers_all() or "ops" in rights.roles
        else MissingGrant("read", "all streams")
    )


def _read_lag(rights: Rights, request: ReadLag) -> MissingGrant | None:
    return None if "ops" in rights.roles else _read_all(rights, request)


def _read_anything(rights: Rights, request: FindEventId) -> MissingGrant | None:
    """`redaction` removes the events that the user may not read."""
    return None if rights.roles & {"read", "ops"} else MissingGrant("read")


def _find(rights: Rights, request: FindEvents) -> MissingGrant | None:
    """`scoped` limits the search to what the user may read."""
    return None if "read" in rights.roles else MissingGrant("read")


def _read_tag(rights: Rights, request: ReadTag) -> MissingGrant | None:
    return None if rights.read_tags.covers(request.tag) else MissingGrant("read", "tag", request.tag)


def _read_mark(rights: Rights, request: ReadMark) -> MissingGrant | None:
    if _guards_erasures(rights, request.name, "append", "delete"):
        return None
    if request.stream and _imports(rights, request.name, request.stream):
        return None
    if request.name == KEPT_IDS_MARK and "read" in rights.roles:  # for `export`
        return None
    owner = owner_of_mark(request.name)
    if "ops" in rights.roles or rights.consume.covers(owner):
        return None
    return MissingGrant("consume", "mark or group", owner)


def _beat(rights: Rights, request: GroupHeartbeat) -> MissingGrant | None:
    is_look = not request.member
    if (is_look and "ops" in rights.roles) or rights.consume.covers(request.group):
        return None
    return MissingGrant("consume", "group", request.group)


def _for_nodes(rights: Rights, request: PassOn | OnBehalf) -> MissingGrant | None:
    """Check the wrapped request. If that is allowed, the service still rejects the wrapper from a
    client."""
    return CHECKS[type(request.request)](rights, request.request)


def _read_rows(rights: Rights, request: OfferRows | ReadRows) -> MissingGrant | None:
    """Only nodes send these. The service rejects them even from a client that may read all streams."""
    return _read_all(rights, ListStreams(request.partition))


def _read_receipt(rights: Rights, request: ReadReceipt) -> MissingGrant | None:
    """A receipt names nodes, checkpoints and groups, but no stream."""
    return None if "delete" in rights.roles else MissingGrant("delete")


def _read_hidden_groups(rights: Rights, request: ReadHiddenGroups) -> MissingGrant | None:
    """It is for a user who may append only within namespaces, and concerns only those."""
    return None if "append" in rights.roles - rights.plain_roles else MissingGrant("consume", "all groups")


def _allow_any_user(rights: Rights, request: DescribeCluster | Ping) -> MissingGrant | None:
    """Allow what every client needs for routing. `redaction` removes the privileged parts."""
    return None


CHECKS: Mapping[type[Request], Callable[[Rights, Any], MissingGrant | None]] = {
    AppendRequest: _append,
    ReadStream: _read_stream,
    ReadPartition: _read_partition,
    ReadTag: _read_tag,
    ReadMark: _read_mark,
    GroupHeartbeat: _beat,
    ListStreams: _read_all,
    ReadStats: _read_stats,
    ReadLag: _read_lag,
    ReadTimers: _read_timers,
    ReadDeleted: _read_deleted,
    FindEventId: _read_anything,
    LookupIds: _look_up,
    FindEvents: _find,
    DescribeCluster: _allow_any_user,
    Ping: _allow_any_user,
    ReadReceipt: _read_receipt,
    ReadHiddenGroups: _read_hidden_groups,
    PassOn: _for_nodes,
    OnBehalf: _for_nodes,
    OfferRows: _read_rows,
    ReadRows: _read_rows,
}
"""The check for each type of request. A type without a row is never served to a user who needs grants."""
