"""Keeps undeleted events from the consumer groups that may have handled their originals (rule 141).

A copy has a new id and a new position, so no group can recognize it.
"""

import asyncio
import re
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import click

from allsource.cli.transfer.destination import Destination
from allsource.client import AccessDenied, InvalidRequest, UpgradeRequired
from allsource.client.group_names import group_names
from allsource.cluster.protocol.requests import HiddenGroups, ReadHiddenGroups
from allsource.storage.groups.group_records import read_definition
from allsource.storage.model.partition import partition_of
from allsource.storage.model.printable import pluralize
from allsource.storage.model.stream_names.group_filter import GroupFilter
from allsource.storage.model.stream_names.groups import mark_of_group

ALL_GROUPS = "*"
_FOREIGN = "/"
"""With a number, it stands for another namespace's group, whose name is hidden. No name has a slash."""

handle_again_option = click.option(
    "--handle-again",
    metavar="GROUP",
    multiple=True,
    help="A consumer group that may handle the undeleted events a second time; repeatable. '*' means all.",
)


class Original(NamedTuple):
    """An event that is about to be undeleted."""

    stream: str
    type: str
    position: int = 1
    """A group that has not reached this position has not handled it, and never will."""


def _application_of(original: Original) -> str:
    """The `eventsourcing` application that has stored the event, if any. Its followers may keep their
    positions anywhere, so it is recognized by its names: the stream `{App}/ID`, and `module:Class`."""
    stream = re.match(r"\{([^}/]+)\}/", original.stream)
    return stream[1] if stream and re.fullmatch(r"[\w.]+:[A-Z_][\w.]*", original.type) else ""


class FollowingGroups:
    """Reads the groups when it is first asked. `accepted` are the values of `--handle-again`."""

    def __init__(self, cluster: Destination, accepted: Sequence[str]) -> None:
        self._cluster, self._accepted = cluster, accepted
        self._filters: dict[str, GroupFilter] | None = None
        self._positions: dict[tuple[str, int], int] = {}
        self._lock = asyncio.Lock()

    async def check(self, originals: Iterable[Original]) -> None:
        """Raise `InvalidRequest` if a group that is not accepted may have handled one of these events, and
        `AccessDenied` if the user may not see the groups."""
        if ALL_GROUPS in self._accepted or not (wanted := set(originals)):
            return
        try:
            async with self._lock:
                filters = await self._read_filters()
                names = [name for name in filters if await self._has_reached(name, filters[name], wanted)]
        except AccessDenied as error:
            raise AccessDenied(
                f"cannot tell which consumer groups would handle these events twice: {error.message}. Use a"
                " user with the role ops, or pass --handle-again '*'"
            ) from None
        if applications := sorted(set(map(_application_of, wanted)) - {"", *self._accepted}):
            raise InvalidRequest(
                f"the followers of {', '.join(applications)} may have processed these events, and would"
                " process them again under new ids. To accept that, pass --handle-again with each of these"
                " names, and rebuild the followers afterwards"
            )
        if names:
            names = ["'*' (of another namespace)" if each.startswith(_FOREIGN) else each for each in names]
            raise InvalidRequest(
                f"{pluralize(len(names), 'consumer group')} may have handled these events, and would handle"
                f" them again under new ids: {', '.join(names)}. To accept that, pass --handle-again for"
                " each, and rebuild their read models afterwards"
            )

    async def _read_filters(self) -> dict[str, GroupFilter]:
        if self._filters is None:
            cluster, filters = self._cluster, dict[str, GroupFilter]()
            try:
                names = await cluster.retrying(group_names, cluster.client)
            except AccessDenied as error:
                filters = await self._read_hidden(error)
                names = await cluster.retrying(group_names, cluster.client, complete=False)
            for name in names:
                if name not in self._accepted:
                    definition = await cluster.retrying(read_definition, cluster.client, name)
                    filters[name] = definition.filter or GroupFilter()
            self._filters = filters
        return self._filters

    async def _read_hidden(self, denial: AccessDenied) -> dict[str, GroupFilter]:
        """A node tells a namespace's user about the other groups that follow its streams."""
        try:
            hidden = await self._cluster.fetch(ReadHiddenGroups(), HiddenGroups)
        except UpgradeRequired:
            raise denial from None
        filters = {}
        for number, group in enumerate(hidden.groups):
            if (name := group.name or f"{_FOREIGN}{number}") not in self._accepted:
                filters[name] = GroupFilter(
                    types=group.types, not_types=group.not_types, prefixes=group.prefixes
                )
                self._positions |= {(name, p): position for p, position in enumerate(group.positions)}
        return filters

    async def _has_reached(self, name: str, selected: GroupFilter, originals: Iterable[Original]) -> bool:
        cluster = self._cluster
        for stream, event_type, position in originals:
            if selected.matches_type(event_type) and stream.startswith(
                selected.prefixes or selected.prefix
            ):
                partition = partition_of(stream, cluster.partitions)
                if (name, partition) not in self._positions:
                    mark = await cluster.retrying(cluster.client.read_mark, partition, mark_of_group(name))
                    self._positions[name, partition] = mark.position
                if self._positions[name, partition] >= position:
                    return True
        return False
