"""Searches all partitions for an event id, in steps of bounded work.

The first step asks every partition at once, and each consults its index and its newest events. That finds
the first event of any append, and any recent event. Later steps scan the partitions one after another, so
the whole state of a search is one partition and one position, which an HTTP caller can carry.

The HTTP API and the command line send all of `questions` in parallel, and pass the pages to `answered`.
"""

from collections.abc import Sequence

from allsource.cluster.protocol.requests import FindEventId, PartitionPage
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.events import Event


class IdSearch:
    """One search. It ends with the first step that finds an event. `first` is the template of the requests,
    and `place` that of an earlier search which this one continues."""

    def __init__(self, first: FindEventId, partitions: int, place: tuple[int, int] | None = None) -> None:
        self.events: list[Event] = []
        self.place = place
        """The partition and the position at which the scan continues. None before and after it."""
        self.progress = 0.0
        """The approximate share of the store that has been examined, from 0 to 1."""
        self._first = first
        self._partitions = partitions

    def questions(self) -> list[FindEventId]:
        """The requests to send now; empty when the search has ended."""
        if self.place is not None:
            return [self._first._replace(partition=self.place[0], from_position=self.place[1])]
        partitions = range(self._partitions if self.progress < 1 else 0)
        return [self._first._replace(partition=partition) for partition in partitions]

    def answered(self, pages: Sequence[PartitionPage]) -> None:
        """Add the responses to all `questions`, in their order."""
        self.events = [event for page in pages for event in page.events()]
        page = next((page for page in pages if page.next_from), pages[-1])
        following = page.partition + 1
        if self.events or (not page.next_from and following == self._partitions):
            self.place, self.progress = None, 1.0
            return
        self.place = (page.partition, page.next_from) if page.next_from else (following, NUMBER_MAX)
        self.progress = (following - page.next_from / max(1, page.last_position)) / self._partitions
