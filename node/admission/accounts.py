"""What each user uses of this node, held against its limits in the file of users.

Both doors ask here before they hand a request on. Events and bytes are charged when they are known: of an
append before it happens, of a read when it is answered. Whoever has used too much is refused until that is
paid, and told when to come again; the client library does so by itself, which slows an application down and
fails none of its calls that have the time.

Requests under way are `cluster.budgets.fair_share`' matter: those beyond the limit wait, and are not refused.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable

from allsource.cluster.budgets.rate import TokenBucket
from allsource.cluster.protocol.requests import (
    AppendRequest,
    PageRead,
    PartitionPage,
    Request,
    Result,
    StreamPage,
    TagPage,
)
from allsource.node.admission.limits import NO_LIMITS, LimitName, Limits
from allsource.node.admission.redaction import Reply
from allsource.node.admission.users import User
from allsource.storage.model.errors import AllsourceError, Overloaded

_RATES: tuple[LimitName, ...] = ("events_per_s", "bytes_per_s")


class Accounts:
    """See the module's page. `user_of`: the user of a name, as it is now. `now_us`: a monotonic clock.
    `refused` is told each limit that somebody was refused for."""

    def __init__(
        self,
        user_of: Callable[[str], User | None],
        now_us: Callable[[], int],
        refused: Callable[[LimitName], None],
    ) -> None:
        self._user_of = user_of
        self._now_us = now_us
        self._refused = refused
        self._accounts: dict[str, _Account] = {}
        self._of_connection: dict[Hashable, str] = {}

    def limits_of(self, name: str) -> Limits:
        """Those of the user of this name, as they are now."""
        user = self._user_of(name)
        return NO_LIMITS if user is None else user.limits

    # -- connections

    def connected(self, connection: Hashable, name: str) -> Overloaded | None:
        """The connection speaks for this user from now on. Why it may not stay, if so; then it does not
        count."""
        if self._of_connection.get(connection) == name:
            return None
        self.parted(connection)
        most = self.limits_of(name).connections
        account = self._accounts.setdefault(name, _Account())
        if most is not None and account.connections >= most:
            self._refused("connections")
            return Overloaded(
                f"user {name} has {account.connections} connections to this node, and may have {most}; "
                "close one, or ask another node",
                limit="connections",
                retry_after_ms=CONNECT_AGAIN_MS,
            )
        account.connections += 1
        self._of_connection[connection] = name
        return None

    def user_behind(self, connection: Hashable) -> str | None:
        """For whom the connection counts."""
        return self._of_connection.get(connection)

    def parted(self, connection: Hashable) -> None:
        """The connection has ended, or speaks for somebody else."""
        name = self._of_connection.pop(connection, None)
        if name is not None:
            self._accounts[name].connections -= 1

    # -- requests

    def admit(self, name: str, request: Request, reply: Reply) -> Reply:
        """How to answer a request of this user; raises `Overloaded` if the user has used too much. What
        brings no events is always answered: who leads what, the beats of a consumer, its marks."""
        limits = self.limits_of(name)
        if limits.events_per_s is None and limits.bytes_per_s is None:
            return reply
        events, size = _of_request(request)
        if not events and not isinstance(request, PageRead):
            return reply
        account = self._accounts.setdefault(name, _Account())
        account.go_by(limits, self._now_us())
        self._check(name, account, events, size)
        if events:
            account.charge(events, size, self._now_us())
            return reply

        def charged(outcome: Result | AllsourceError) -> None:
            if isinstance(outcome, StreamPage | PartitionPage | TagPage) and outcome.runs:
                account.charge(
                    sum([run.take for run in outcome.runs]),
                    sum([len(run.chunk.data) for run in outcome.runs]),
                    self._now_us(),
                )
            reply(outcome)

        return charged

    def _check(self, name: str, account: _Account, events: int, size: int) -> None:
        now = self._now_us()
        for limit, rate in account.rates.items():
            if rate.debt_us(now) > 0:
                wait_us = rate.come_again_us(events if limit == "events_per_s" else size, now)
                self._refused(limit)
                wait_ms = wait_us // 1000 + 1
                raise Overloaded(
                    f"user {name} has used more than its {limit} of this node, which is {rate.per_s}; "
                    f"nothing was done, try again in {wait_ms} ms",
                    limit=limit,
                    retry_after_ms=wait_ms,
                )


CONNECT_AGAIN_MS = 1_000


class _Account:
    """What one user uses."""

    __slots__ = ("_limits", "connections", "rates")

    def __init__(self) -> None:
        self.connections = 0
        self.rates: dict[LimitName, TokenBucket] = {}
        self._limits = NO_LIMITS

    def go_by(self, limits: Limits, now_us: int) -> None:
        """From now on these limits count. Debts of changed ones are forgotten."""
        if limits is self._limits:
            return
        before, self._limits = self._limits, limits
        if limits == before:
            return
        for limit in _RATES:
            per_s: int | None = getattr(limits, limit)
            if per_s != getattr(before, limit):
                self.rates.pop(limit, None)
                if per_s is not None:
                    self.rates[limit] = TokenBucket(per_s, now_us)

    def charge(self, events: int, size: int, now_us: int) -> None:
        """So much was appended, or read."""
        for limit, rate in self.rates.items():
            rate.charge(events if limit == "events_per_s" else size, now_us)


def _of_request(request: Request) -> tuple[int, int]:
    """Events and bytes that a request appends."""
    if not isinstance(request, AppendRequest):
        return 0, 0
    return sum([chunk.count for part in request.parts for chunk in part.chunks]), request.data_bytes()
