"""`Link`: the client behind a cluster's repository, asked in a repository's questions.

A repository answers with whole lists; so a question may take several pages here. A read ends where the end
was when it began, however much is appended meanwhile.
"""

from __future__ import annotations

from allsource.client.client import PAGE_EVENTS, Client
from allsource.client.paging import check_advance
from allsource.client.unpacking import wanted_of
from allsource.cluster.protocol.requests import PageRead, read_from
from allsource.cluster.protocol.subscriptions import Page, newest_of
from allsource.storage.model.answers import AppendResult
from allsource.storage.model.append import AppendRequest
from allsource.storage.model.events import Event


class Link(Client):
    """See the module's page."""

    @property
    def partition_count(self) -> int:
        """The cluster's number of partitions; raises `Unavailable` before it is opened."""
        return self._open_dispatcher().map.partitions

    @property
    def founding_id(self) -> str:
        """The founding id of the cluster; empty until a node has told it."""
        return self._cluster.founding_id

    async def send(self, request: AppendRequest, partition: int) -> AppendResult:
        """An append that is checked already."""
        return await self._append(self._open_dispatcher(), request, partition, self._timeout_s)

    async def collect(self, read: PageRead, partition: int, most: int) -> list[Event]:
        """Up to `most` events of all pages from this read on; its limit has no meaning."""
        found: list[Event] = []
        newest = 0
        while True:
            read = read._replace(limit=min(most - len(found), PAGE_EVENTS))
            call = await self._start_read(read, partition, self._timeout_s)
            page: Page = await call.future
            found += wanted_of(page, call)
            newest = newest or newest_of(page)
            ends = len(found) >= most or not page.next_from
            if ends or (read.forward and page.next_from > newest):
                return found[:most]
            start, following = read[1], page.next_from
            if start:
                check_advance(*((start, following) if read.forward else (following, start)))
            read = read_from(read, page.next_from)
