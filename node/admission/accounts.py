"""Enforces each user's limits from the users file on this node.

Both APIs call this before they submit a request. An append's events and bytes are charged before it runs,
and a read's when it returns. A user over the limit is rejected until the debt is paid off, and is told when
to retry. The client library retries automatically, so the application slows down, and only calls that run
out of time fail.

`cluster.budgets.fair_share` limits requests in flight; those beyond that limit wait instead.
"""

from collections.abc import Callable, Hashable

from allsource.cluster.budgets.rate import TokenBucket
from allsource.cluster.protocol.requests import (
    AppendRequest,
    FindEventId,
    FindEvents,
    FoundPage,
    LookupIds,
    PageRead,
    PartitionPage,
    Request,
    Result,
    StreamPage,
    TagPage,
)
from allsource.node.admission.redaction import Reply
from allsource.node.admission.users import NO_LIMITS, LimitName, User, UserLimits
from allsource.storage.model.appends.append_fields import cost_of
from allsource.storage.model.errors import AllsourceError, Overloaded
from allsource.storage.model.printable import pluralize

_RATES: tuple[LimitName, ...] = ("events_per_s", "bytes_per_s")


class Accounts:
    """The connections and rate limits of all users on this node.

    `user_of` looks up a user's current entry. `now_us` is a monotonic clock. `refused` is called with the
    name of the limit for each rejection, and `on_connection_limit` with the limit and the user for each
    refused connection.
    """

    def __init__(
        self,
        user_of: Callable[[str], User | None],
        now_us: Callable[[], int],
        refused: Callable[[LimitName], None],
        on_connection_limit: Callable[[int, str], None] = lambda limit, user: None,
    ) -> None:
        self._user_of = user_of
        self._now_us = now_us
        self._refused = refused
        self._on_connection_limit = on_connection_limit
        self._accounts: dict[str, _Account] = {}
        self._of_connection: dict[Hashable, str] = {}

    def limits_of(self, name: str) -> UserLimits:
        """The user's current limits."""
        user = self._user_of(name)
        return NO_LIMITS if user is None else user.limits

    def may_read_all(self, name: str) -> bool:
        """Whether the user may currently read every stream."""
        user = self._user_of(name)
        return user is not None and user.rights.read_streams.covers_all("")

    def erases_within_namespaces(self, name: str) -> bool:
        """Whether the user's receipts may cover only its namespaces."""
        user = self._user_of(name)
        return user is not None and user.erasure_scope is not None

    # -- connections

    def connected(self, connection: Hashable, name: str) -> Overloaded | None:
        """Count the connection for this user. At the connection limit, return an error instead."""
        if self._of_connection.get(connection) == name:
            return None
        self.disconnected(connection)
        limit = self.limits_of(name).connections
        account = self._accounts.setdefault(name, _Account())
        if limit is not None and account.connections >= limit:
            self._refused("connections")
            self._on_connection_limit(limit, name)
            return Overloaded(
                f"user {name} has {pluralize(account.connections, 'connection')} to this node, and may "
                f"have {limit}; close one, or use another node",
                limit="connections",
                retry_after_ms=CONNECT_AGAIN_MS,
            )
        account.connections += 1
        self._of_connection[connection] = name
        return None

    def user_of_connection(self, connection: Hashable) -> str | None:
        """The user for whom the connection is counted."""
        return self._of_connection.get(connection)

    def disconnected(self, connection: Hashable) -> None:
        """Stop counting the connection: it has closed or changed its user."""
        name = self._of_connection.pop(connection, None)
        if name is not None:
            self._accounts[name].connections -= 1

    # -- requests

    def admit(self, name: str, request: Request, reply: Reply) -> Reply:
        """Charge a request and return the `Reply` to use. Raises `Overloaded` if the user is over a limit.

        Requests that carry no events are always admitted: cluster status, consumer heartbeats and marks.
        """
        limits = self.limits_of(name)
        if not limits.has_rate:
            return reply
        events, size = _of_request(request)
        if not events and not isinstance(request, PageRead | FindEvents | FindEventId):
            return reply
        account = self._accounts.setdefault(name, _Account())
        account.apply_limits(limits, self._now_us())
        self._check(name, account, events, size)
        if events:
            account.charge(events, size, self._now_us())
            return reply

        def charged(outcome: Result | AllsourceError) -> None:
            if isinstance(outcome, (StreamPage, PartitionPage, TagPage, FoundPage)) and outcome.slices:
                account.charge(
                    sum([piece.take for piece in outcome.slices]),
                    sum([len(piece.chunk.data) for piece in outcome.slices]),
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
                    f"user {name} has exceeded its {limit} limit of {rate.per_s} on this node; nothing "
                    f"was done, try again in {wait_ms} ms",
                    limit=limit,
                    retry_after_ms=wait_ms,
                )


CONNECT_AGAIN_MS = 1_000


class _Account:
    """One user's connections and token buckets."""

    __slots__ = ("_limits", "connections", "rates")

    def __init__(self) -> None:
        self.connections = 0
        self.rates: dict[LimitName, TokenBucket] = {}
        self._limits = NO_LIMITS

    def apply_limits(self, limits: UserLimits, now_us: int) -> None:
        """Apply these limits. A limit that changed starts without debt."""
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
        """Charge events and bytes that were appended or read."""
        for limit, rate in self.rates.items():
            rate.charge(events if limit == "events_per_s" else size, now_us)


def _of_request(request: Request) -> tuple[int, int]:
    """Events and bytes that a request appends. Each id of a lookup counts as an event."""
    if isinstance(request, LookupIds):
        return len(request.ids), 0
    if not isinstance(request, AppendRequest):
        return 0, 0
    size, _, events = cost_of(request)
    return events, size
