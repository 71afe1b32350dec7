"""Measures the lag of consumer groups that have no members.

Members report their lag in heartbeats. A group without members reports nothing, exactly when events pile
up. So when metrics are requested, the node that would coordinate the group reads its marks. It does not
wait: the results go into a table, and the next request sees what has arrived.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial
from typing import Protocol

from allsource.cluster.protocol.requests import (
    ListStreams,
    MarkState,
    PartitionPage,
    ReadMark,
    ReadPartition,
    ReadRequest,
    ReadStream,
    StreamPage,
    StreamsPage,
)
from allsource.storage.model.arguments import NUMBER_MAX
from allsource.storage.model.groups import group_exists, group_of_stream, mark_of_group, stream_of_group
from allsource.storage.model.partition import GROUPS, partition_of

LOOK_S = 30.0
"""The shortest interval between two refreshes."""
TIMEOUT_MS = 5_000
MARKS_MAX = 2048
"""The most marks read in one refresh. A group has one per partition, and further groups are not
reported."""


class Submit(Protocol):
    """The signature of `Service.submit`."""

    def __call__(
        self, request: ReadRequest, *, timeout_ms: int, forwarded: bool, reply: Callable[[object], None]
    ) -> None: ...


class IdleGroups:
    """A periodically refreshed table of idle groups' positions. `clock` is monotonic, in seconds."""

    def __init__(self, partitions: int, clock: Callable[[], float]) -> None:
        self._partitions = partitions
        self._clock = clock
        self._look_at = clock()
        self._wants_ends = False
        """Whether the current refresh has yet to read the ends of the partitions."""
        self._ends: dict[int, int] = {}
        """The newest position of each partition."""
        self._handled: dict[str, dict[int, int]] = {}
        """By group and partition: the position up to which everything is handled."""

    def behind(self, submit: Submit, led: Collection[int], busy: Collection[str]) -> dict[str, int]:
        """The last known lag, in positions, of each group whose stream is in a partition `led` here. Groups
        with members (`busy`) are left out. Starts a refresh if one is due."""
        self._handled = {
            name: handled
            for name, handled in self._handled.items()
            if name not in busy and partition_of(stream_of_group(name), self._partitions) in led
        }
        if self._clock() >= self._look_at:
            self._look_at, self._wants_ends = self._clock() + LOOK_S, True
            ask = partial(submit, timeout_ms=TIMEOUT_MS, forwarded=False)
            for partition in led:
                request = ListStreams(partition, GROUPS, limit=1000, local=True)
                ask(request, reply=partial(self._listed, ask, busy))
        return {
            name: sum(max(0, self._ends[partition] - position) for partition, position in handled.items())
            for name, handled in self._handled.items()
            if len(handled) == len(self._ends) == self._partitions
        }

    def _listed(self, ask: Callable[..., None], busy: Collection[str], answer: object) -> None:
        if isinstance(answer, StreamsPage):
            for info in answer.streams:
                if (name := group_of_stream(info.stream)) and name not in busy:
                    ask(
                        ReadStream(info.stream, limit=1, forward=False, local=True),
                        reply=partial(self._found, ask, name),
                    )

    def _found(self, ask: Callable[..., None], name: str, answer: object) -> None:
        if not isinstance(answer, StreamPage):
            return
        if not group_exists(answer.events()[0].type):
            self._handled.pop(name, None)
            return
        if name not in self._handled and len(self._handled) * self._partitions >= MARKS_MAX:
            return
        handled, partitions = self._handled.setdefault(name, {}), range(self._partitions)
        for partition in partitions:
            mark = ReadMark(partition, mark_of_group(name), local=True)
            ask(mark, reply=partial(self._marked, handled))
        if self._wants_ends:
            self._wants_ends = False
            for partition in partitions:
                ask(ReadPartition(partition, NUMBER_MAX, limit=1, local=True), reply=self._ended)

    def _marked(self, handled: dict[int, int], answer: object) -> None:
        if isinstance(answer, MarkState):
            handled[answer.partition] = answer.position

    def _ended(self, answer: object) -> None:
        if isinstance(answer, PartitionPage):
            self._ends[answer.partition] = answer.last_position
