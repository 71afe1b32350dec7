"""Compares a member's filter with the one that its group has stored (`storage.model.group_filter`)."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial

from allsource.client.consuming.failures import record_failure
from allsource.client.consuming.options import Options
from allsource.client.consuming.retry import persist
from allsource.client.consuming.store import Store
from allsource.cluster.protocol.requests import MemberShare
from allsource.storage.model.errors import InvalidRequest, WrongExpectedVersion
from allsource.storage.model.group_filter import Activity, Definition, decide_filter
from allsource.storage.model.groups import stream_of_group
from allsource.storage.subscriptions.group_records import defining, read_definition

_log = logging.getLogger("allsource.consumer")


class FilterCheck:
    """Decides, at each heartbeat of one run, whether the member may hold partitions.

    A group counts as vacant when it has had no holder for `vacant_s`. `fence` ends the claims of all other
    members, which may not have noticed a wider filter yet.
    """

    def __init__(
        self,
        store: Store,
        options: Options,
        member: str,
        stop: asyncio.Event,
        *,
        vacant_s: float,
        fence: Callable[[], Awaitable[object]],
    ) -> None:
        self._store, self._member, self._stop = store, member, stop
        self._group, self._own = options.group, options.filter
        self._vacant_s, self._fence = vacant_s, fence
        self._vacant_at: float | None = None
        self._stored = Definition()
        self._version = -1
        """The version of the group's stream at which `_stored` was read."""
        self._action = ""

    @property
    def may_work(self) -> bool:
        """Whether the member's filter is the group's."""
        return self._action == "work"

    def lost_contact(self) -> None:
        """Handle a heartbeat that failed. A new coordinator does not know the holders at first."""
        self._vacant_at = None

    async def update(self, share: MemberShare) -> bool:
        """Handle the response to a heartbeat, and return whether the next one is due at once. Raises
        `InvalidRequest` if the filter conflicts with that of other members, and `RetryAbandoned`."""
        if share.version != self._version:
            read = partial(read_definition, self._store, self._group)
            self._stored, self._version = await persist(read, self._stop), share.version
        others, stored = self._activity(share), self._stored
        is_waiting = self._action not in ("", "work")
        action, new = decide_filter(stored, self._member, self._own, others, is_waiting=is_waiting)
        if action == "conflict":
            raise InvalidRequest(
                f"group {self._group!r} has members with the filter ({stored.filter}), and neither that nor"
                f" this member's ({self._own}) covers the other, so events would be skipped. Stop those"
                " members first, deploy a filter that covers both, or use another group",
                reason="filter_conflict",
            )
        if new is not None and not await self._define(new, share):
            return True
        if action == self._action:
            return False
        self._action = action
        await self._report()
        return True

    def _activity(self, share: MemberShare) -> Activity:
        now = asyncio.get_running_loop().time()
        is_busy = any(holder != self._member for _, holder in share.holders)
        if is_busy or share.paused or self.may_work:
            self._vacant_at = None
            return "busy" if is_busy else "unknown"
        if self._vacant_at is None:
            self._vacant_at = now + self._vacant_s
        return "vacant" if now >= self._vacant_at else "unknown"

    async def _define(self, new: Definition, share: MemberShare) -> bool:
        """Store a definition. Returns False if the group has changed since the heartbeat."""
        events, old = defining(new, paused=share.paused), self._stored.filter
        append = partial(self._store.append, stream_of_group(self._group), events, share.version)
        try:
            await persist(append, self._stop)
        except WrongExpectedVersion:
            return False
        self._stored = new
        if old is not None:
            change = f"group {self._group}: the filter changes from ({old}) to ({self._own})"
            if self._own.covers(old):
                _log.info("%s", change)
            else:
                _log.warning("%s; events that only the old one selects are no longer handled", change)
            await self._fence()
        return True

    async def _report(self) -> None:
        group, own, stored = self._group, self._own, self._stored.filter
        if self._action == "wait":
            _log.warning(
                "group %s: this member takes no partitions while the group has the filter (%s), which its"
                " own (%s) does not cover",
                *(group, stored, own),
            )
        elif self._action == "superseded":
            error = InvalidRequest(
                f"group {group!r}: no member has the group's filter ({stored}), and members with its"
                f" earlier filter ({own}) would skip events. Start a member with the wider filter, or"
                f" accept the narrower one with `allsource groups reset-filter {group}`"
            )
            _log.error("%s", error.message)
            await record_failure(self._store, group, 0, error)
