"""Finds the consumer groups that retention must wait for.

A group exists until it is deleted, with or without members. Each claim of a partition records the prefix
that the member follows (`groups.scope_mark`). Without such a record for the current claim, the group counts
as following every stream: it was reset, has not claimed the partition yet, or runs release 103af6a.
"""

from __future__ import annotations

from collections.abc import Sequence

from allsource.cluster.protocol.requests import ListStreams, ReadStream, StreamPage, StreamsPage
from allsource.node.requests.internal import SubmitOwn, asked, together
from allsource.storage.model.deletions import Records
from allsource.storage.model.groups import group_exists, group_of_stream, mark_of_group, scope_mark
from allsource.storage.model.partition import GROUPS
from allsource.storage.model.retention_plan import GroupPosition


async def existing_groups(submit: SubmitOwn, partitions: int) -> list[str]:
    """The names of all groups, by linearizable reads. Raises `Unavailable` if a partition is."""

    async def in_partition(partition: int) -> list[str]:
        names, request = [], ListStreams(partition, GROUPS, limit=500)
        while True:
            page = await asked(submit, request, StreamsPage)
            for info in page.streams:
                if name := group_of_stream(info.stream):
                    newest = await asked(submit, ReadStream(info.stream, 0, 1, forward=False), StreamPage)
                    if any(group_exists(event.type) for event in newest.events()):
                        names.append(name)
            if not page.next_after:
                return names
            request = request._replace(after=page.next_after)

    return sorted(name for names in await together(map(in_partition, range(partitions))) for name in names)


def positions_of(store: Records, partition: int, bound: int, groups: Sequence[str]) -> list[GroupPosition]:
    """How far the groups have handled a partition, as of log index `bound`."""
    positions = []
    for name in groups:
        mark = store.mark(partition, mark_of_group(name), index_max=bound)
        scope = store.mark(partition, scope_mark(name), index_max=bound)
        if mark is not None and scope is not None and scope.generation == mark.generation:
            positions.append(GroupPosition(name, mark.position, scope.position))
        else:
            positions.append(GroupPosition(name, mark.position if mark else 0))
    return positions
