"""Requests that nobody can serve just now: an election, a lost connection, a hand-over.

They wait here by partition, a bounded number of them, until somebody can be asked or their deadline comes.
A request that came from a peer does not wait: the peer routes it anew.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from allsource.node.observe.instruments import Instruments
from allsource.node.requests.context import RequestContext
from allsource.storage.model.errors import AllsourceError, NotOwner, Overloaded, ShuttingDown


class Parking:
    """See the module's page."""

    def __init__(self, leader_of: Callable[[int], str | None], instruments: Instruments, most: int) -> None:
        """`leader_of`: who leads a partition, as far as this node knows; a peer is told when its request is
        sent back. `most`: how many requests may wait."""
        self._leader_of = leader_of
        self._instruments = instruments
        self._most = most
        self._contexts: dict[int, list[RequestContext]] = {}
        self._count = 0
        self.is_closed = False
        """Whether nothing may wait any more: the node is leaving."""

    def retry(self, context: RequestContext) -> None:
        """Take a ticket whose attempt at this node has ended without an answer."""
        if context.reply is None:
            return
        if context.forwarded:
            self.send_back(context)
        elif self.is_closed:
            self._refuse(context, leaving())
        elif self._count >= self._most:
            full = Overloaded(
                f"partition {context.partition} has no owner just now, and too many requests wait for one",
                partition=context.partition,
            )
            self._refuse(context, full)
        else:
            self._count += 1
            self._contexts.setdefault(_key(context), []).append(context)

    def send_back(self, context: RequestContext) -> None:
        """It came from a peer, and this node is not the one to ask: let the peer route it anew."""
        partition = context.partition
        context.refuse(
            NotOwner(
                f"this node does not lead partition {partition}",
                partition=partition,
                owner=self._leader_of(partition),
            )
        )

    def partitions(self) -> list[int]:
        """The partitions whose owner is waited for."""
        return [key for key in self._contexts if key >= 0]

    def take(self, partition: int) -> Sequence[RequestContext]:
        """Let all go that wait for the partition's owner."""
        return self._take(partition)

    def take_local(self) -> list[RequestContext]:
        """Let all local reads go, of any partition."""
        return [context for key in list(self._contexts) if key < 0 for context in self._take(key)]

    def refuse(self, partition: int, error: AllsourceError) -> None:
        """Refuse, definitely, all that wait for the partition's owner, except those in doubt: an earlier
        attempt may have been stored."""
        for context in self._take(partition):
            if context.reply is None:
                continue
            if context.in_doubt:
                self.retry(context)
            else:
                self._refuse(context, error)

    def close(self) -> None:
        """Refuse all that wait, and whatever comes."""
        self.is_closed = True
        for key in list(self._contexts):
            for context in self._take(key):
                self.retry(context)

    def _take(self, key: int) -> Sequence[RequestContext]:
        contexts = self._contexts.pop(key, ())
        self._count -= len(contexts)
        return contexts

    def _refuse(self, context: RequestContext, error: AllsourceError) -> None:
        self._instruments.refused(context.refuse(error))


def leaving() -> ShuttingDown:
    """What a node that shuts down says to whatever it is asked."""
    return ShuttingDown("this node is shutting down; ask another one")


def _key(context: RequestContext) -> int:
    """Local reads, which any replica can serve, are kept apart."""
    return ~context.partition if context.local else context.partition
