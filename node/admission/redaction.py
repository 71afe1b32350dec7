"""What a user is not shown of an answer that it may have.

A read of a whole partition, and a list of all streams, come upon the store's own streams; the picture of
the cluster tells how much is stored. Who may read what the store keeps for itself (`ops`) is shown all of
it. For others, events of its own streams are blank: their positions stay, because who follows a partition
counts them.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Any

from allsource.cluster.protocol.requests import (
    ClusterView,
    DescribeCluster,
    ListStreams,
    PartitionPage,
    ReadPartition,
    Request,
    Result,
    Run,
    StreamsPage,
)
from allsource.node.admission.users import User
from allsource.storage.model.chunks import Chunk, pack_events
from allsource.storage.model.errors import AllsourceError
from allsource.storage.model.events import NewEvent
from allsource.storage.model.partition import OWN

HIDDEN_STREAM, HIDDEN_TYPE = "$hidden", "Hidden"
"""In the place of a stream's name, and of its events' types."""
_BEHIND_OWN = f"{OWN}\U0010ffff"
"""Behind the names of all streams of the store's own."""
_INSTRUMENTS = {"stored_bytes": 0}
_OF_PARTITION = {"commit_index": 0, "last_position": 0, "damaged": None}

Reply = Callable[[Result | AllsourceError], None]


def veiled(user: User, request: Request, reply: Reply) -> Reply:
    """How to answer the user: `reply` itself, unless something has to be taken from the answer."""
    if type(request) not in _VEILED or user.has_key or user.has("ops"):
        return reply
    if isinstance(request, DescribeCluster) and user.has("admin"):
        return reply  # who moves partitions has to see how far they are
    if isinstance(request, ReadPartition | ListStreams) and request.prefix[:1] == OWN:
        return reply  # the user has asked for them, and may

    return lambda outcome: reply(veil(outcome))


_VEILED = (ReadPartition, ListStreams, DescribeCluster)


def veil(outcome: Result | AllsourceError) -> Result | AllsourceError:
    """The answer without what is not for everybody."""
    if isinstance(outcome, PartitionPage):
        runs = outcome.runs
        if any(run.stream[:1] == OWN for run in runs):
            return outcome._replace(runs=tuple(map(_blank, runs)))
    elif isinstance(outcome, StreamsPage):
        shown = tuple(info for info in outcome.streams if info.stream[:1] != OWN)
        next_after = _BEHIND_OWN if outcome.next_after[:1] == OWN else outcome.next_after
        return outcome._replace(streams=shown, next_after=next_after)
    elif isinstance(outcome, ClusterView):
        return ClusterView(_for_everybody(outcome.value))
    return outcome


def _blank(run: Run) -> Run:
    if run.stream[:1] != OWN:
        return run
    return run._replace(stream=HIDDEN_STREAM, first_version=1, chunk=_blank_chunk(run.chunk.count))


@lru_cache(maxsize=256)
def _blank_chunk(count: int) -> Chunk:
    event = NewEvent(HIDDEN_TYPE, b"null", id=bytes(16))
    [chunk] = pack_events([event] * count)
    return chunk


def _for_everybody(view: dict[str, Any]) -> dict[str, Any]:
    """Where the nodes are and who leads what, without how much there is."""
    partitions = [{**one, **_OF_PARTITION} for one in view["partitions"]]
    moves = [
        {**move, "catching_up": [{**one, "missing_entries": None} for one in move["catching_up"]]}
        for move in view.get("moves", ())
    ]
    return {**view, **_INSTRUMENTS, "partitions": partitions, "moves": moves}
