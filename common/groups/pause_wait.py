"""The wait of a pause for the members of its group.

A member learns of a pause from its next heartbeat. It gives up its partitions, and confirms that in another
heartbeat, without waiting for the calls in progress. The coordinator tells who has confirmed.
"""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import count
from math import inf
from typing import Protocol

from allsource.storage.model.backoff import backoff_s
from allsource.storage.model.errors import OutcomeUnknown

WAIT_S_MAX = 60.0
_POLL_FIRST_S, _POLL_MOST_S = 0.01, 0.1


class Assignment(Protocol):
    """What the group's coordinator knows (`MemberShare`)."""

    @property
    def paused(self) -> bool: ...

    @property
    def version(self) -> int: ...

    @property
    def holders(self) -> tuple[tuple[int, str], ...]: ...

    @property
    def waits_us(self) -> tuple[tuple[str, int], ...] | None: ...

    @property
    def is_settling(self) -> bool: ...


class PauseWait:
    """Follows the confirmations of one pause, which is stored."""

    def __init__(self) -> None:
        self._deadlines: dict[str, float] = {}
        """For each member that has not confirmed, when the wait for it ends."""
        self._waits_us: dict[str, int] = {}
        """The last response's. A heartbeat raises one, as while an HTTP worker finishes its batch."""
        self._has_failed_over = False
        self._knows_members = False

    @property
    def unconfirmed(self) -> tuple[str, ...]:
        """The members that may still start events."""
        return tuple(sorted(self._deadlines))

    @property
    def is_confirmed(self) -> bool:
        """Whether it is known that no member starts another event."""
        return self._knows_members and not self._deadlines

    async def run(self, ask: Callable[[], Awaitable[Assignment]]) -> None:
        """Ask the coordinator until the wait is over. After an error, the properties are still valid.
        Raises `OutcomeUnknown` if a member that responds has not confirmed within `WAIT_S_MAX`."""
        now = asyncio.get_running_loop().time
        end = inf
        for polls in count(1):
            asked_at = now()
            if self.update(await ask(), asked_at, now()):
                return
            if asked_at > (end := min(end, now() + WAIT_S_MAX)) and self._deadlines:
                raise OutcomeUnknown(
                    f"the group is paused, but {', '.join(self.unconfirmed)} may still start the events of"
                    f" a batch after {WAIT_S_MAX:g} s; pause it again, or stop that worker"
                )
            await asyncio.sleep(backoff_s(polls, _POLL_FIRST_S, _POLL_MOST_S))

    def update(self, share: Assignment, asked_at: float, now: float) -> bool:
        """Handle a response of the coordinator, and return whether the wait is over."""
        self._knows_members = not share.is_settling
        self._has_failed_over |= share.is_settling
        if not share.paused:  # somebody has resumed the group
            self._deadlines.clear()
            return True
        waits_us = dict(share.waits_us or ())
        for member, wait_us in waits_us.items():
            if not wait_us:
                self._deadlines.pop(member, None)
            elif member not in self._deadlines or wait_us > self._waits_us.get(member, wait_us):
                self._deadlines[member] = asked_at + wait_us / 1e6
        self._waits_us = waits_us
        for member in self._deadlines.keys() - waits_us:
            if now < self._deadlines[member] and not self._has_failed_over:  # it has left the group
                del self._deadlines[member]
        return self._knows_members and all(deadline <= now for deadline in self._deadlines.values())


def unconfirmed_warning(group: str, members: tuple[str, ...]) -> str:
    """The warning about the members that have not confirmed a pause."""
    return (
        f"group {group} is paused, but these members have not confirmed it: {', '.join(members)}. One that"
        " still runs may start events until it reaches the store"
    )
