"""`Link`: the client behind a `ClusterRepository`.

A repository's reads return lists, so one read may fetch several pages. It stops at the end that its first
page reported, whatever is appended meanwhile. If a truncation overtakes a stream's read, it returns only
what that left, so the result has no hole.
"""

from __future__ import annotations

from allsource.client.client import PAGE_EVENTS, Client
from allsource.client.paging import check_advance
from allsource.client.unpacking import wanted_of
from allsource.cluster.protocol.requests import PageRead, StreamPage, read_from
from allsource.cluster.protocol.subscriptions import Page, newest_of
from allsource.storage.model.answers import AppendResult
from allsource.storage.model.append import AppendRequest
from allsource.storage.model.events import Event
from allsource.storage.subscriptions.subscription import Feed


class Link(Client):
    """A client that takes the requests that a repository has already built."""

    @property
    def partition_count(self) -> int:
        """The cluster's number of partitions; raises `Unavailable` before it is opened."""
        return self._open_dispatcher().map.partitions

    @property
    def founding_id(self) -> str:
        """The founding id of the cluster; empty until a node has told it."""
        return self._cluster.founding_id

    def feed(self, prefix: str) -> Feed:
        """The source of a subscription to streams with this prefix."""
        return self._feed.among(prefix)

    async def send(self, request: AppendRequest, partition: int) -> AppendResult:
        """Send an append that is already validated."""
        return await self._append(self._open_dispatcher(), request, partition, self._timeout_s)

    async def collect(self, read: PageRead) -> list[Event]:
        """Collect up to `read.limit` events from this read's page and the following ones."""
        found: list[Event] = []
        most, newest = read.limit, 0
        while True:
            read = read._replace(limit=min(most - len(found), PAGE_EVENTS))
            call = await self._start(read, self._timeout_s)
            page: Page = await call.future
            if isinstance(page, StreamPage) and page.first_version > 1:
                found = [event for event in found if event.version >= page.first_version]
            found += wanted_of(page, call)
            newest = newest or newest_of(page)
            ends = len(found) >= most or not page.next_from
            if ends or (read.forward and page.next_from > newest):
                return found[:most]
            start, following = read[1], page.next_from
            if start:
                check_advance(*((start, following) if read.forward else (following, start)))
            read = read_from(read, page.next_from)
