"""How far consumer groups are behind that have no members now.

Members say so with their beats. Without any, nobody does, and just then events pile up. So the node that
would coordinate the group looks by itself when somebody asks for the figures. It waits for nothing: each
answer goes into a table, and who asks next is told what is there by then.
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
"""How often it looks, however often it is asked."""
TIMEOUT_MS = 5_000
MARKS_MAX = 2048
"""Marks that are read for one look. A group has one in each partition; groups beyond that are not shown."""


class Submit(Protocol):
    """`Service.submit`."""

    def __call__(
        self, request: ReadRequest, *, timeout_ms: int, forwarded: bool, reply: Callable[[object], None]
    ) -> None: ...


class IdleGroups:
    """See the module's page. `clock`: seconds that never go back."""

    def __init__(self, partitions: int, clock: Callable[[], float]) -> None:
        self._partitions = partitions
        self._clock = clock
        self._look_at = clock()
        self._wants_ends = False
        """Whether the ends of the partitions are still to be asked for, in the look that is under way."""
        self._ends: dict[int, int] = {}
        """The newest position of each partition."""
        self._handled: dict[str, dict[int, int]] = {}
        """By group and partition, up to which position everything is handled."""

    def behind(self, submit: Submit, led: Collection[int], busy: Collection[str]) -> dict[str, int]:
        """Positions in front of the groups whose own streams are in the partitions that are `led` here,
        without those that have members (`busy`), as far as that is known by now."""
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
