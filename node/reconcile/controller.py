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
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Protocol

from structlog.typing import FilteringBoundLogger

from allsource.cluster.membership import changes, recovery
from allsource.cluster.membership.addresses import Endpoint, check_reachable
from allsource.cluster.membership.cluster_map import (
    CONTROL_STREAM,
    MAP_TYPE,
    ClusterMap,
    Member,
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
from allsource.node.reconcile.eraser import Eraser, Peers
from allsource.node.reconcile.reconciler import NEWEST, Reconciler, map_in
from allsource.node.requests.internal import SubmitOwn, asked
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


class Groups(Peers, Protocol):
    """What the steps need of the core."""

    def is_leader(self, partition: int) -> bool: ...

    def is_settled(self) -> bool: ...

    def voting_nodes(self) -> Mapping[int, Collection[str]]: ...


def _first(now: ClusterMap) -> ClusterMap:
    """The founding map as the first event of its stream."""
    return now if now.version else replace(now, version=1)


def _next_version(now: ClusterMap) -> ClusterMap:
    return replace(now, version=now.version + 1)


class Controller:
    """See the module's page."""

    def __init__(
        self,
        ask: SubmitOwn,
        reconciler: Reconciler,
        groups: Groups,
        living: Callable[[], Collection[str]],
        node_id: str,
        loop: asyncio.AbstractEventLoop,
        log: FilteringBoundLogger,
        highest_copy: int = 0,
        *,
        read_bytes_per_s: int,
        locate: Callable[[Member], Endpoint] = Endpoint.of,
    ) -> None:
        """`living`: the members that are up. `highest_copy`: the highest replica number in this node's logs
        of events at its start. `read_bytes_per_s` limits the reads of the `eraser`. `locate` tells where a
        member listens."""
        self._locate = locate
        self._highest_copy = highest_copy
        self._ask = ask
        self._reconciler = reconciler
        self._began_with = reconciler.map
        self._groups = groups
        self.living = living
        """The members that are up, this node included."""
        self._loop = loop
        self._log = log
        self._step: asyncio.Task[None] | None = None
        self._looked_at = loop.time()
        self.eraser = Eraser(node_id, reconciler, groups, living, ask, self.change, read_bytes_per_s, log)

    @property
    def map(self) -> ClusterMap:
        """The map that this node goes by."""
        return self._reconciler.map

    # -- changes

    async def change(self, make: Change, expected: int | None = None) -> ClusterMap:
        """Make the next map from the newest; that map, once it is committed.

        `make` may be called several times. It gives back what it got if there is nothing to change.
        `expected`: the version that the change was planned for; if it is not the newest any more, raises
        `MapChanged`. Raises `InvalidRequest` if its addresses would cut off a majority, whatever `make`
        raises, and as an append.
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
            self._check_addresses(base, changed)
            with suppress(WrongExpectedVersion):
                await self._append(changed, newest.version)
                self._reconciler.heard(changed)
                return changed
        raise MapChanged("the cluster map changes all the time; nothing was changed, try again")

    def _is_as_planned(self, newest: ClusterMap, expected: int) -> bool:
        """Whether a change was planned for this map. To write the founding one down changes nothing."""
        founding = replace(newest, version=0, copy_offset=self._began_with.copy_offset)
        return newest.version == expected or (expected == 0 and founding == self._began_with)

    def _check_addresses(self, before: ClusterMap, after: ClusterMap) -> None:
        """Raise `InvalidRequest` if the addresses in `after` would cut off a majority."""
        living = self.living()
        listening = {one.id: self._locate(one).address for one in before.members if one.id in living}
        check_reachable(before, after, listening, self._groups.voting_nodes())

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
            return self._reconciler.map
        newest = map_in(page)
        self._reconciler.heard(newest)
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
        present = self._reconciler.map
        self.eraser.look()
        # What is due is so for this version alone: a newer one may come before the task begins.
        if (due := self._due(present)) is not None:
            step = self._take(due, present.version)
            self._step = self._loop.create_task(step, name="a step of the cluster map")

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
        self.eraser.stop()
        if self._step is not None:
            self._step.cancel()
