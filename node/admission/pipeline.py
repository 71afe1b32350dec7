"""The admission pipeline that both ports use between a client and the service.

1. The port authenticates the caller (`cluster.protocol.user_proof`, `node.http.callers`).
2. The request waits for a slot in its user's window (`cluster.budgets.fair_share`). A native request waits
   in its connection (`cluster.budgets.request_inbox`), and an HTTP request in its task (`UserAdmission`).
3. `Admission.submit` authorizes it, applies the user's rate limits and submits it. It redacts the response,
   and audits the outcome of a deletion, and a receipt.

The node that the client reached writes that audit record. It holds the command, never event data.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Protocol
from weakref import WeakValueDictionary

from allsource.cluster.budgets.fair_share import FairShares, UserWindow
from allsource.cluster.protocol.listing import granted_in
from allsource.cluster.protocol.requests import (
    AppendRequest,
    DescribeCluster,
    ErasureReceipt,
    FindEvents,
    ListStreams,
    Ping,
    ReadHiddenGroups,
    ReadMark,
    ReadReceipt,
    Request,
    Result,
)
from allsource.node.admission.accounts import Accounts
from allsource.node.admission.authorization import is_label_request, refusal, scoped
from allsource.node.admission.label_marks import serve_label_request
from allsource.node.admission.redaction import Reply, redacting, with_erasure_scope
from allsource.node.admission.users import User
from allsource.node.load.sampler import RequestSampler
from allsource.node.observe.audit import Audit
from allsource.node.requests.context import RequestSource
from allsource.node.requests.faults import OnFault, not_expected
from allsource.node.requests.internal import Submit, within
from allsource.storage.model.appends.append import deletion_in
from allsource.storage.model.deletion.deletions import Deletion
from allsource.storage.model.errors import (
    AccessDenied,
    AllsourceError,
    InvalidRequest,
    NotFound,
    OutcomeUnknown,
    Overloaded,
    Rejected,
    WrongExpectedVersion,
)
from allsource.storage.model.partition import DELETIONS


class PortService(Protocol):
    """What a port needs from the node."""

    @property
    def submit(self) -> Submit: ...


class Admission:
    """The users' windows and accounts on this node. `now_us` is a monotonic clock. `refused` is called for
    each rejected request. `receipts` serves `ReadReceipt` and `ReadHiddenGroups` in place of the service.
    `check_users` raises if the node may have missed a change of the users. The defaults limit no one."""

    def __init__(
        self,
        shares: FairShares | None = None,
        accounts: Accounts | None = None,
        now_us: Callable[[], int] = int,
        refused: Callable[[AllsourceError], None] = lambda error: None,
        audit: Audit | None = None,
        sampler: RequestSampler | None = None,
        receipts: Callable[[User, ReadReceipt | ReadHiddenGroups, int, Reply], None] | None = None,
        *,
        check_users: Callable[[], None] = lambda: None,
        on_fault: OnFault = not_expected,
    ) -> None:
        self._receipts, self._on_fault = receipts, on_fault
        self._tasks: set[asyncio.Task[None]] = set()
        self.check_users = check_users
        self._receipt_audit = None if audit is None else _ReceiptAudit(audit)
        self.accounts = accounts or Accounts(lambda name: None, now_us, lambda limit: None)
        self.refused = refused
        self.audit = audit
        self.sampler = sampler or RequestSampler()
        self._shares = shares or FairShares(now_us, now_us)
        self._now_us = now_us
        self._queues: WeakValueDictionary[str, _Queue] = WeakValueDictionary()

    def check(self, user: User, request: Request) -> None:
        """Raise `AccessDenied` unless the user may make this request."""
        if (error := refusal(user, request)) is not None:
            self.refused(error)
            raise error

    def submit(
        self,
        service: PortService,
        user: User,
        origin: str,
        request: Request,
        timeout_ms: int,
        reply: Reply,
        source: RequestSource | None,
    ) -> None:
        """Submit a client's request, or reject it. Either way, `reply` is called exactly once."""
        name = "" if user.is_superuser else user.name
        reply = self.audited(user, origin, request, reply)
        if not user.is_superuser:
            try:
                if type(request) is not Ping and not (
                    type(request) is DescribeCluster and user.is_operator
                ):
                    self.check_users()
                if (denied := refusal(user, request)) is not None:
                    raise denied
                if type(request) is FindEvents:
                    request, reply = scoped(user, request), with_erasure_scope(user, reply)
                reply = self.accounts.admit(name, request, redacting(user, request, reply))
            except AllsourceError as error:
                if not (type(request) is ListStreams and granted_in(error)):  # else the listing continues
                    self.refused(error)
                reply(error)
                return
        if is_label_request(request):
            serving = self._serve_label_request(service, user, request, timeout_ms, reply)
            self._tasks.add(task := asyncio.create_task(serving))
            task.add_done_callback(self._tasks.discard)
            return
        if (
            type(request) is ReadReceipt or type(request) is ReadHiddenGroups
        ) and self._receipts is not None:
            self._receipts(user, request, timeout_ms, reply)
            return
        try:
            service.submit(
                request, timeout_ms=timeout_ms, forwarded=False, reply=reply, source=source, user=name
            )
        except Exception:  # the port responds, but a deletion may have taken effect
            self.audited(user, origin, request, lambda _: None)(OutcomeUnknown("an internal error"))
            raise

    async def _serve_label_request(
        self, service: PortService, user: User, request: Request, timeout_ms: int, reply: Reply
    ) -> None:
        outcome: Result | AllsourceError
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                outcome = await serve_label_request(within(service.submit, timeout_ms), user, request)
        except TimeoutError:
            late = Overloaded if type(request) is ReadMark else OutcomeUnknown
            outcome = late("partition 0 did not respond within the timeout; it is safe to retry")
        except AllsourceError as error:
            outcome = error
        except Exception as error:
            outcome = self._on_fault(error)
        reply(outcome)

    def audited(self, user: User, origin: str, request: Request, reply: Reply) -> Reply:
        """Wrap `reply` to audit the outcome, if the request is a deletion or asks for a receipt."""
        if type(request) is ReadReceipt and self._receipt_audit is not None:
            return self._receipt_audit.wrap(user.name, origin, request, reply)
        if self.audit is None or not isinstance(request, AppendRequest):
            return reply
        return _auditing(self.audit, user.name, origin, request, reply)

    def queue_of(self, user: User) -> _Queue:
        """Where the user's HTTP requests wait."""
        name = "" if user.is_superuser else user.name
        queue = self._queues.get(name)
        if queue is None:
            queue = self._queues[name] = _Queue(self._shares.of(name), self._now_us)
        return queue


class UserAdmission:
    """Submits the requests of one caller that waits in a task. `client` names its program."""

    def __init__(
        self, admission: Admission, service: PortService, user: User, origin: str = "", client: str = ""
    ) -> None:
        self._admission = admission
        self._service = service
        self._user = user
        self._origin = origin
        self._client = client
        self._queue = admission.queue_of(user)

    @property
    def has_rate_limit(self) -> bool:
        """Whether the user's events or bytes per second are limited now."""
        return self._admission.accounts.limits_of(self._user.name).has_rate

    def allows(self, request: Request) -> bool:
        """Whether the user may make this request."""
        return refusal(self._user, request) is None

    async def submit(
        self,
        request: Request,
        timeout_ms: int,
        reply: Reply,
        source: RequestSource | None = None,
        check_again: Callable[[], None] = lambda: None,
    ) -> None:
        """Wait for a slot, and then `Admission.submit`. A request that will be denied does not wait.
        `check_again` raises `Rejected` if the caller's credential was revoked in the meantime."""
        admission, user, origin = self._admission, self._user, self._origin
        slots = 0
        admission.sampler.skips -= 1
        if admission.sampler.skips < 0:
            reply = admission.sampler.sampled(user.name, self._client, origin, request, reply)

        def release() -> None:
            nonlocal slots
            held, slots = slots, 0
            self.release_slots(held)

        def answered(outcome: Result | AllsourceError) -> None:
            release()
            reply(outcome)

        try:
            if self.allows(request):
                timeout_ms = await self._queue.turn(request, timeout_ms)
                slots = 1
                check_again()
        except (Overloaded, Rejected) as error:
            if isinstance(error, Overloaded):
                admission.refused(error)
            admission.audited(user, origin, request, answered)(error)
            return
        try:
            admission.submit(self._service, user, origin, request, timeout_ms, answered, source)
        except Exception:  # the service may or may not reply
            release()
            raise

    def release_slots(self, more: int) -> None:
        """Release `more` slots, as for requests that start a long poll. A negative number takes slots
        again."""
        self._queue.share.ended(more)


class _Queue:
    """One user's HTTP requests that wait for a slot, first come first served (`fair_share.Waiter`).

    A freed slot is handed directly to the first waiter, so a newer request cannot take it.
    """

    def __init__(self, share: UserWindow, now_us: Callable[[], int]) -> None:
        self.share = share
        self._now_us = now_us
        self._turns: deque[tuple[Request, asyncio.Future[None]]] = deque()

    async def turn(self, request: Request, timeout_ms: int) -> int:
        """Wait for a slot, and return the request's remaining time in milliseconds."""
        begun_us = self._now_us()
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._turns.append((request, turn))
        self.go_on()
        if turn.done():
            return timeout_ms
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                await turn
        except BaseException as error:
            if not turn.cancelled():  # it was given a slot at the same moment
                self.share.ended(1)
            if isinstance(error, TimeoutError):
                raise Overloaded(
                    "the request timed out while waiting for an in-flight slot; nothing was done, retry "
                    "later"
                ) from None
            raise
        return max(1, timeout_ms - (self._now_us() - begun_us) // 1000)

    def go_on(self) -> None:
        """Start as many waiting requests as there are free slots."""
        while self._turns:
            request, turn = self._turns[0]
            if not turn.done():  # else it has timed out or was cancelled
                if self.share.room(self, self._now_us(), request) <= 0:
                    return
                self.share.in_flight += 1
                turn.set_result(None)
            self._turns.popleft()
        self.share.forget(self)


def _audit_deletion(audit: Audit, who: str, address: str, command: Deletion, result: str) -> None:
    """Record the `result` of a deletion: `done` or an error code. A check that passed is not recorded."""
    if command.only_checks_grant and result == WrongExpectedVersion.code:
        return
    if command.is_timer_barrier and result == NotFound.code:  # the partition needed none
        return
    fields: dict[str, object] = {"operation": command.operation, "stream": command.stream}
    if command.timer_labels:
        fields["timers"] = "by label"  # the labels are to be erased
    elif command.is_timer_barrier:
        fields["timers"] = "ended"
    elif command.operation == "truncate":
        fields["before"] = command.before
    elif command.operation == "delete":
        fields["forever"] = command.forever
    else:
        ranges = (str(low) if low == high else f"{low}-{high}" for low, high in command.versions)
        fields["versions"] = ",".join(ranges) or "all"
    audit.acted(who, address, f"{command.operation} {command.stream}", result, **fields)


class _ReceiptAudit:
    """Records receipts: their ids and copies, which name no stream, label or data. Callers poll, so it
    omits a receipt that is in progress, or that it has recently recorded for that user."""

    def __init__(self, audit: Audit) -> None:
        self._audit = audit
        self._recent: deque[object] = deque(maxlen=256)

    def wrap(self, who: str, address: str, request: ReadReceipt, reply: Reply) -> Reply:
        def recorded(outcome: Result | AllsourceError) -> None:
            if isinstance(outcome, ErasureReceipt):
                self._record(who, address, request, outcome)
            elif isinstance(outcome, AccessDenied):
                self._audit.on_rejected(who, address, "erasure receipt", outcome.code)
            reply(outcome)

        return recorded

    def _record(self, who: str, address: str, request: ReadReceipt, receipt: ErasureReceipt) -> None:
        if not (request.starts or request.destroyed) and any(
            copy.is_in_progress for copy in receipt.copies
        ):
            return
        fields = {
            "operation": "receipt",
            "receipt": receipt.receipt_id,
            "complete": receipt.is_complete,
            "remaining": [f"{copy.kind} {copy.name}" for copy in receipt.copies if not copy.is_clear],
            "scavenge": request.starts,
            "destroyed": list(request.destroyed),
            **({"namespaces": list(receipt.namespaces)} if receipt.namespaces else {}),
        }
        if (who, fields) not in self._recent:
            self._recent.append((who, fields))
            self._audit.acted(who, address, "erasure receipt", "done", **fields)


def _auditing(audit: Audit, who: str, address: str, request: AppendRequest, reply: Reply) -> Reply:
    """Wrap `reply` to record the outcome, if the request is a well-formed deletion."""
    if not request.parts or not request.parts[0].stream.startswith(DELETIONS):
        return reply
    try:
        command = deletion_in(request)
    except InvalidRequest:
        return reply
    if command is None:
        return reply

    def recorded(outcome: Result | AllsourceError) -> None:
        result = outcome.code if isinstance(outcome, AllsourceError) else "done"
        _audit_deletion(audit, who, address, command, result)
        reply(outcome)

    return recorded
