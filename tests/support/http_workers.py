"""A worker that is in a consumer group through the HTTP API."""

import asyncio
from contextlib import suppress
from itertools import count
from uuid import UUID

import aiohttp

from allsource.client import AllsourceError, Context, Event, HandlerFailed, OutcomeUnknown, Unavailable
from allsource.node.http.callers import Unauthorized
from allsource.node.http.errors import BatchLost, MemberGone

UNREACHABLE = (aiohttp.ClientError, TimeoutError, Unavailable, OutcomeUnknown)
_KINDS = {kind.code: kind for kind in (BatchLost, HandlerFailed, MemberGone, Unauthorized)}
"""The errors that the native protocol does not carry."""


async def call(http, method, url, body=None, **params):
    """The body of a response. An error is raised as the Python client's class for its code."""
    async with http.request(method, url, json=body, params=params) as response:
        answer = await response.json()
    if not response.ok:
        code, message = answer.pop("error"), answer.pop("message")
        if code in _KINDS:
            raise _KINDS[code](message, **answer)
        raise AllsourceError.from_wire([code, message, answer])
    return answer


class HttpWorker:
    """It has the interface of a `Consumer`. Each request goes to the next of the nodes at `urls()`, as
    through a load balancer. The events that `handler` gets have no data."""

    def __init__(self, urls, group, handler, **options):
        self._urls, self._group, self._handler, self._options = urls, group, handler, options
        self._turns = count()
        self._is_stopped = False
        self.member = ""
        self.partitions = ()

    def stop(self):
        self._is_stopped = True

    async def run(self):
        """Cancelling it is like a crash: the member stays until its lease runs out."""
        async with aiohttp.ClientSession() as self._http:
            while not self._is_stopped:
                with suppress(MemberGone):
                    replaces = {"replaces": self.member} if self.member else {}
                    self.member = (await self._call("POST", "/members", self._options | replaces))["member"]
                    await self._work(f"/members/{self.member}")
                self.partitions = ()

    async def _work(self, path):
        while not self._is_stopped:
            fetched = await self._call("POST", f"{path}/fetch", wait="200ms")
            if fetched["batch"]:
                outcome, body = await self._handle(fetched)
                with suppress(BatchLost):
                    await self._call("POST", f"{path}/{outcome}", {"batch": fetched["batch"], **body})
            elif not self._is_stopped:
                with suppress(AllsourceError):
                    held = (await self._call("GET", "", consistency="local"))["partitions"]
                    self.partitions = [one["partition"] for one in held if one["member"] == self.member]
        await self._call("DELETE", path)

    async def _handle(self, fetched):
        generations = {claim["partition"]: claim["generation"] for claim in fetched["claims"]}
        for index, one in enumerate(fetched["events"]):
            place = one["partition"], one["position"]
            event = Event(
                one["stream"], one["version"], *place, 0, UUID(one["id"]).bytes, one["type"], b"", b"", 0
            )
            try:
                await self._handler(
                    event, Context(self._group, *place, generations[place[0]], fetched["attempt"])
                )
            except Exception as error:
                return "retry", {"index": index, "error": repr(error)}
        return "ack", {}

    async def _call(self, method, path, body=None, **params):
        while True:
            urls = self._urls()
            url = f"{urls[next(self._turns) % len(urls)]}/v1/groups/{self._group}{path}"
            try:
                return await call(self._http, method, url, body, **params)
            except UNREACHABLE:
                if self._is_stopped and method != "DELETE":
                    raise MemberGone("stopped") from None
                await asyncio.sleep(0.01)
