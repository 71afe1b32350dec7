"""Which consumer groups exist, and which streams they can follow (rule 148)."""

from allsource.cluster.protocol.requests import ListStreams, ReadStream, StreamPage, StreamsPage
from allsource.node.admission.users import Users
from allsource.node.requests.internal import SubmitSystem, call
from allsource.storage.concurrency.tasks import gather_all
from allsource.storage.model.answers import StreamInfo
from allsource.storage.model.partition import GROUPS
from allsource.storage.model.stream_names.group_filter import DEFINITIONS_MAX, Followed, followed_in
from allsource.storage.model.stream_names.groups import CREATED, DELETED, group_exists, group_of_stream

KnownGroups = dict[str, tuple[StreamInfo, Followed | None]]
"""By a group's own stream: its metadata, and what `_followed` has found in it."""


async def existing_groups(
    submit: SubmitSystem, partitions: int, known: KnownGroups | None = None
) -> dict[str, Followed]:
    """All groups in the order of their names, by linearizable reads. It reads only the streams that have
    changed since they were `known`. Raises `Unavailable` if a partition is."""
    cache, groups = {} if known is None else known, {}

    async def in_partition(partition: int) -> None:
        request = ListStreams(partition, GROUPS, limit=500)
        while True:
            page = await call(submit, request, StreamsPage)
            for info in page.streams:
                if name := group_of_stream(info.stream):
                    seen, followed = cache.get(info.stream, (None, None))
                    if seen != info:
                        _, followed = cache[info.stream] = info, await _followed(submit, info.stream)
                    if followed is not None:
                        groups[name] = followed
            if not page.next_after:
                return
            request = request._replace(after=page.next_after)

    await gather_all(map(in_partition, range(partitions)))
    return dict(sorted(groups.items()))


async def _followed(submit: SubmitSystem, stream: str) -> Followed | None:
    """None if the group does not exist."""
    page = await call(submit, ReadStream(stream, 0, 1, forward=False), StreamPage)
    events = page.events()
    if not any(group_exists(event.type) for event in events):
        return None
    older = ReadStream(stream, 0, DEFINITIONS_MAX, forward=False, types=(CREATED, DELETED))
    for _ in range(DEFINITIONS_MAX):
        if not page.next_from or len(events) > DEFINITIONS_MAX or followed_in(events).is_defined:
            break
        page = await call(submit, older._replace(from_version=page.next_from), StreamPage)
        events += [event for event in page.events() if event.type in older.types]
    return followed_in(events)


def default_prefixes(users: Users, group: str) -> tuple[str, ...]:
    """The streams that a group without a filter can follow: all, unless it belongs to a namespace, or only
    the users of namespaces run it. A user who may consume every group is an operator, whose grants say
    nothing about this one."""
    namespace = users.namespaces.owning(group)
    members = [u for u in users if u.rights.consume.covers(group) and not u.rights.consume.covers_all()]
    if namespace is None and not (members and all(user.is_in_namespace for user in members)):
        return ("",)
    readable = {prefix for user in members for prefix in user.rights.read_streams.beginnings}
    return tuple(sorted(readable.union(namespace.stream_prefixes if namespace else ())))
