"""Changes the cluster map: for operators and newcomers, and the steps that follow by themselves.

A change is a pure function of the map (`cluster.membership.changes`). It is made from the newest version
and appended with the version that it was made from as the expected one, so that of two changes at once one
is made anew. Any node can do that, for the append goes where the control partition is led.

That partition's leader also takes the steps that nobody asks for: it writes the first version down, makes
newcomers members when they have everything, and takes out who has left. Each step is such a change, from
what can be seen in the map and in the groups alone: whoever leads next goes on where the last one was.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Protocol

from structlog.typing import FilteringBoundLogger

from allsource.cluster.membership import changes, recovery
from allsource.cluster.membership.cluster_map import (
    CONTROL_STREAM,
    MAP_TYPE,
    ClusterMap,
    MemberState,
)
from allsource.cluster.protocol.requests import (
    AppendPart,
    AppendRequest,
    AppendResult,
    MarkState,
    ReadMark,
    StreamPage,
)
from allsource.node.keeping.keeper import NEWEST, Keeper, map_in
from allsource.node.requests.own import SubmitOwn, asked
from allsource.storage.model.chunks import pack_events
from allsource.storage.model.errors import (
    AllsourceError,
    InvalidRequest,
    MapChanged,
    NotFound,
    WrongExpectedVersion,
)
from allsource.storage.model.events import NewEvent

ATTEMPTS_MAX = 20
"""How often a change is made anew because another one came first."""
STEP_EVERY_S = 1.0
"""How often the leader looks whether a step is due."""

_ANY_MARK = "any"

Change = Callable[[ClusterMap], ClusterMap]
"""Makes the next map, or gives back the same object if there is nothing to change."""


class Groups(Protocol):
    """What the steps need of the core."""

    damaged: dict[str, tuple[int, ...]]

    def is_leader(self, partition: int) -> bool: ...

    def leader_of(self, partition: int) -> str | None: ...

    def is_settled(self) -> bool: ...


class Damage(Protocol):
    """The part of `DamagedPartitions` that says which copies here are damaged."""

    found: dict[int, str]


def _first(now: ClusterMap) -> ClusterMap:
    """The founding map as the first event of its stream."""
    return now if now.version else replace(now, version=1)


def _next_version(now: ClusterMap) -> ClusterMap:
    return replace(now, version=now.version + 1)


class Steward:
    """See the module's page."""

    def __init__(
        self,
        ask: SubmitOwn,
        keeper: Keeper,
        groups: Groups,
        damage: Damage,
        living: Callable[[], Collection[str]],
        node_id: str,
        loop: asyncio.AbstractEventLoop,
        log: FilteringBoundLogger,
        highest_copy: int = 0,
    ) -> None:
        """`damage`: of this node's copies. `living`: the members that are up. `highest_copy`: the highest
        replica number in this node's logs of events at its start."""
        self._highest_copy = highest_copy
        self._ask = ask
        self._keeper = keeper
        self._began_with = keeper.map
        self._groups = groups
        self._damage = damage
        self.living = living
        """The members that are up, this node included."""
        self._node_id = node_id
        self._loop = loop
        self._log = log
        self._step: asyncio.Task[None] | None = None
        self._looked_at = loop.time()

    @property
    def map(self) -> ClusterMap:
        """The map that this node goes by."""
        return self._keeper.map

    # -- changes

    async def change(self, make: Change, expected: int | None = None) -> ClusterMap:
        """Make the next map from the newest; that map, once it is committed.

        `make` may be called several times. It gives back what it got if there is nothing to change.
        `expected`: the version that the change was planned for; if it is not the newest any more, raises
        `MapChanged`. Raises whatever `make` does, and as an append.
        """
        for _ in range(ATTEMPTS_MAX):
            newest = await self._newest()
            if expected is not None and not self._is_as_planned(newest, expected):
                raise MapChanged(
                    f"the cluster map has version {newest.version} by now, not {expected}; nothing was "
                    "changed: look at the cluster again, then repeat the command",
                    map_version=newest.version,
                )
            base = recovery.above_logs(newest, self._highest_copy)
            changed = make(base)
            if changed == base:
                return newest
            with suppress(WrongExpectedVersion):
                await self._append(changed, newest.version)
                self._keeper.heard(changed)
                return changed
        raise MapChanged("the cluster map changes all the time; nothing was changed, try again")

    def _is_as_planned(self, newest: ClusterMap, expected: int) -> bool:
        """Whether a change was planned for this map. To write the founding one down changes nothing."""
        founding = replace(newest, version=0, copy_offset=self._began_with.copy_offset)
        return newest.version == expected or (expected == 0 and founding == self._began_with)

    async def do_without(self, node: str) -> None:
        """Raise `InvalidRequest` if a partition has no majority without this member, which is down. Its
        data is to be given up, and the map does not know: it names copies that have hardly begun."""
        member = self.map.member(node)
        if member is None or changes.is_awaited(member) or node in self.living():
            return  # nothing counts on it, or the change itself says what is wrong
        partitions = range(self.map.partitions)
        try:  # each answer takes a majority of those who vote
            await asyncio.gather(*[asked(self._ask, ReadMark(p, _ANY_MARK), MarkState) for p in partitions])
        except AllsourceError as error:
            raise InvalidRequest(
                f"{node} is needed still: {error.message}. Start it, with its data, until the copies that"
                " are being made are whole (allsource cluster status)"
            ) from error

    async def _newest(self) -> ClusterMap:
        try:
            page = await asked(self._ask, NEWEST, StreamPage)
        except NotFound:  # it is the founding one still, which every founder has
            return self._keeper.map
        newest = map_in(page)
        self._keeper.heard(newest)
        return newest

    async def _append(self, changed: ClusterMap, expected: int) -> None:
        assert changed.version == expected + 1, "a change makes the next version"
        event = NewEvent(MAP_TYPE, changed.encode())
        part = AppendPart(CONTROL_STREAM, expected, pack_events([event], compress=False))
        await asked(self._ask, AppendRequest((part,)), AppendResult)

    # -- steps that nobody asks for

    def look(self) -> None:
        """Take the next step, if one is due. To be called often."""
        now = self._loop.time()
        if now - self._looked_at < STEP_EVERY_S or (self._step is not None and not self._step.done()):
            return
        self._looked_at = now
        present = self._keeper.map
        self._part_from_damaged(present)
        # What is due is so for this version alone: a newer one may come before the task begins.
        if (damaged := self._to_renew()) is not None:
            step = self._renew(*damaged, present.version)
        elif (due := self._due(present)) is not None:
            step = self._take(due, present.version)
        else:
            return
        self._step = self._loop.create_task(step, name="a step of the cluster map")

    def _part_from_damaged(self, present: ClusterMap) -> None:
        """Give up damaged copies that the map gives to others by now, or has another number for (one that
        was given away and back went on as it was). No group tells that they are over: none has them."""
        over = [
            partition
            for partition in self._damage.found
            if partition != present.control  # of which each member has a copy, so the keeper renews it
            and self._keeper.copy_of(partition) not in (None, present.copy_at(partition, self._node_id))
            and self._is_whole_elsewhere(partition)
        ]
        if over:
            self._keeper.released(over)

    def _due(self, present: ClusterMap) -> Change | None:
        """The change of this map that is due at this node, None if there is none."""
        groups = self._groups
        if present.version and recovery.above_logs(present, self._highest_copy) is not present:
            return _next_version  # `change` adds the offset
        if not groups.is_leader(present.control):
            return None
        if present.version == 0:
            return _first if all(member.replica_id for member in present.members) else None
        has_guests = any(member.state is not MemberState.MEMBER for member in present.members)
        return self._settle if has_guests and groups.is_settled() else None

    def _settle(self, newest: ClusterMap) -> ClusterMap:
        """Look again at the last moment, when this node goes by that map: who is taken out too early takes
        its copies along."""
        return changes.settle(newest) if self._groups.is_settled() else newest

    def _to_renew(self) -> tuple[int, int] | None:
        """A damaged copy of this node that may begin anew: its partition, and its number."""
        for partition in self._damage.found:
            copy = self._keeper.copy_of(partition)
            if copy is not None and self._is_whole_elsewhere(partition, others_min=1):
                return partition, copy
        return None

    async def _renew(self, partition: int, copy: int, expected: int) -> None:
        """Begin a copy anew if the others are a majority without it. Of two copies that needs somebody to
        go on with the whole one by force, and until then who leads it may only look so."""
        with suppress(AllsourceError):
            if partition != self._keeper.map.control:  # for which the change itself takes a majority
                await asked(self._ask, ReadMark(partition, _ANY_MARK), MarkState)
            due = partial(changes.renew, partition=partition, node=self._node_id, copy=copy)
            await self._take(due, expected)

    def _is_whole_elsewhere(self, partition: int, others_min: int = 2) -> bool:
        """Whether the other copies of a partition are in order, and a majority without ours. Those who vote
        are one if somebody leads: a copy may have begun anew just before, and not vote yet."""
        others = [node for node in self._keeper.map.nodes_of(partition) if node != self._node_id]
        damaged, living = self._groups.damaged, self.living()
        is_led = self._groups.leader_of(partition) in living
        return (
            is_led
            and len(others) >= others_min
            and all(partition not in damaged.get(node, ()) and node in living for node in others)
        )

    async def _take(self, due: Change, expected: int) -> None:
        try:
            changed = await self.change(due, expected)
        except InvalidRequest as error:
            self._log.warning("the cluster map cannot be changed as it should", reason=error.message)
        except AllsourceError:
            pass  # it is due still, here or at the next leader
        else:
            if changed.version > expected:
                self._log.info("changed the cluster map", version=changed.version)
                self._looked_at = 0.0  # the next one may be due already

    def stop(self) -> None:
        """Take no further step."""
        if self._step is not None:
            self._step.cancel()
