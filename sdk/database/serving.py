"""Takes a call through its attempts. `client.calls` decides about retries, as for a cluster."""

import asyncio
import random
from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from typing import Any

from allsource.client.calls import Call, RetryAction, asked_to_wait_s, error_at_deadline, judge
from allsource.client.errors import ClientClosed
from allsource.cluster.protocol.requests import AppendRequest, AppendResult, Result
from allsource.storage.concurrency.tasks import Tasks
from allsource.storage.model.appends.append_results import unknown_because
from allsource.storage.model.errors import AllsourceError, Overloaded

Outcome = Result | AllsourceError
SetSent = Callable[[bool], None]
"""Told True before an append may take effect, and False once it is certain that it has not."""

_RESERVE_SHARE, _RESERVE_MAX_S = 0.2, 0.5
"""An append does not start in this last part of its timeout. Otherwise every append in a long queue would
start just before its deadline, and end with an unknown outcome."""
_POLL_SHARE = 0.9
"""The part of its timeout for which a long poll waits."""


def end_of_poll(call: Call) -> float:
    """The loop's time at which a long poll returns an empty page."""
    now = asyncio.get_running_loop().time()
    return now + _POLL_SHARE * (call.deadline - now)


def view_of(identity: str, partition_count: int, description: str) -> dict[str, Any]:
    """What `Client.cluster` returns for a store without nodes."""
    partitions = [{"partition": number} for number in range(partition_count)]
    view = {"cluster_id": identity, "founding_id": identity, "nodes": [], "partitions": partitions}
    return {**view, "database": description}


class CallService(ABC):
    """Serves the calls of one client. Its coroutines must all run in one event loop."""

    def __init__(self, description: str) -> None:
        self.is_closed = False
        self._description, self._tasks = description, Tasks()
        self._deadlines: set[asyncio.Timeout] = set()

    @abstractmethod
    async def _append(self, call: Call, request: AppendRequest, set_sent: SetSent) -> AppendResult:
        """One attempt of an append."""

    @abstractmethod
    async def _read(self, call: Call) -> Result:
        """One attempt of any other request."""

    @abstractmethod
    async def _release(self) -> None:
        """Cancel the tasks and release the store, when no call is left."""

    def _note_result(self, result: Result) -> None:  # noqa: B027
        """Called before the client gets a result."""

    async def close(self) -> None:
        """End every call as its deadline would, and release the store."""
        self.is_closed = True
        for deadline in self._deadlines:
            if not deadline.expired():
                deadline.reschedule(0)
        while self._deadlines:  # noqa: ASYNC110 (each ends within a few iterations)
            await asyncio.sleep(0)
        await self._release()

    async def serve(self, call: Call, timeout_s: float) -> Outcome:
        """The result of a call, or its error. The service owns the call's state until then."""
        if self.is_closed:
            return ClientClosed("this client is closed")
        call.deadline = asyncio.get_running_loop().time() + timeout_s  # on this loop's clock
        reserve_s = min(_RESERVE_SHARE * timeout_s, _RESERVE_MAX_S) if call.writes else 0.0
        deadline = asyncio.timeout_at(call.deadline - reserve_s)
        self._deadlines.add(deadline)
        try:
            async with deadline:
                return await self._attempts(call, deadline)
        except TimeoutError:
            if self.is_closed:
                call.last_error = ClientClosed("this client was closed; nothing was changed")
            call.last_error = call.last_error or Overloaded(
                f"{self._description} did not serve the call within {timeout_s:.3g} s; nothing was changed"
            )
            return error_at_deadline(call, self._description)
        finally:
            self._deadlines.remove(deadline)

    async def _attempts(self, call: Call, deadline: asyncio.Timeout) -> Outcome:
        start_by = deadline.when()
        while True:
            try:
                result: Result
                if isinstance(request := call.request, AppendRequest):
                    set_sent = partial(self._set_sent, call, deadline, start_by)
                    result = await self._append(call, request, set_sent)
                else:
                    result = await self._read(call)
            except AllsourceError as error:
                call.sent_at = 0.0
                action = judge(call, error, "")
                # A subscription decides itself whether to wait for a promotion.
                if action is RetryAction.SETTLE or (
                    call.waits and error.details.get("reason") == "standby"
                ):
                    return error
                if action is RetryAction.UNKNOWN:
                    return unknown_because(error, call.request)
                call.attempts += 1
                self._move(deadline, start_by)
                await asyncio.sleep(max(asked_to_wait_s(error), call.backoff_s(random.random())))
            else:
                self._note_result(result)
                return call.own(result)

    def _set_sent(
        self, call: Call, deadline: asyncio.Timeout, start_by: float | None, is_sent: bool
    ) -> None:
        call.sent_at = asyncio.get_running_loop().time() if is_sent else 0.0
        self._move(deadline, call.deadline if is_sent else start_by)

    def _move(self, deadline: asyncio.Timeout, when: float | None) -> None:
        if not (self.is_closed or deadline.expired()):
            deadline.reschedule(when)
