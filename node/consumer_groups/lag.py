"""Measures the lag of consumer groups for the metrics.

A heartbeat reports only positions, as far as its member has fetched, and a group without members reports
nothing. So when metrics are requested, the node that coordinates a group reads its marks and has the events
after them counted. It does not wait: the results go into a table, and the next request sees what has
arrived.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial

from allsource.cluster.protocol.requests import (
    Lag,
    ListStreams,
    MarkState,
    ReadLag,
    ReadMark,
    ReadStream,
    StreamPage,
    StreamsPage,
    of_types,
)
from allsource.storage.model.group_filter import EVERYTHING, GroupFilter, definition_in
from allsource.storage.model.groups import (
    CREATED,
    group_exists,
    group_of_stream,
    mark_of_group,
    stream_of_group,
)
from allsource.storage.model.partition import GROUPS, partition_of

REFRESH_S = 10.0
"""The shortest interval between two refreshes."""
TIMEOUT_MS = 5_000
MARKS_MAX = 2048
"""The most marks read in one refresh. A group has one per partition, and further groups are not
measured."""


class GroupLags:
    """A periodically refreshed table of the groups' lags. `clock` is monotonic, in seconds."""

    def __init__(self, partitions: int, clock: Callable[[], float]) -> None:
        self._partitions = partitions
        self._clock = clock
        self._refresh_at = clock()
        self._lags: dict[str, dict[int, int]] = {}
        """By group and partition."""

    def measured(self, submit: Callable[..., None], led: Collection[int]) -> dict[str, int]:
        """The last known lag of each group whose stream is in a partition `led` here. Starts a refresh if
        one is due."""
        self._lags = {
            name: lags
            for name, lags in self._lags.items()
            if partition_of(stream_of_group(name), self._partitions) in led
        }
        if self._clock() >= self._refresh_at:
            self._refresh_at = self._clock() + REFRESH_S
            ask = partial(submit, timeout_ms=TIMEOUT_MS, forwarded=False)
            for partition in led:
                ask(
                    ListStreams(partition, GROUPS, limit=1000, local=True), reply=partial(self._listed, ask)
                )
        return {
            name: sum(lags.values()) for name, lags in self._lags.items() if len(lags) == self._partitions
        }

    def _listed(self, ask: Callable[..., None], answer: object) -> None:
        if isinstance(answer, StreamsPage):
            for info in answer.streams:
                if name := group_of_stream(info.stream):
                    newest = ReadStream(info.stream, limit=1, forward=False, local=True)
                    ask(newest, reply=partial(self._found, ask, name, newest))

    def _found(self, ask: Callable[..., None], name: str, newest: ReadStream, answer: object) -> None:
        if not isinstance(answer, StreamPage):
            return
        if not group_exists(answer.events()[0].type):
            self._lags.pop(name, None)
        elif name in self._lags or len(self._lags) * self._partitions < MARKS_MAX:
            reply = partial(self._defined, ask, name, self._lags.setdefault(name, {}))
            ask(newest._replace(limit=2, types=(CREATED,)), reply=reply)  # a pause may share its append

    def _defined(self, ask: Callable[..., None], name: str, lags: dict[int, int], answer: object) -> None:
        if isinstance(answer, StreamPage):
            wanted = definition_in(of_types(answer.events(), [CREATED], ())).filter or EVERYTHING
            for partition in range(self._partitions):
                mark = ReadMark(partition, mark_of_group(name), local=True)
                ask(mark, reply=partial(self._marked, ask, wanted, lags))

    def _marked(
        self, ask: Callable[..., None], wanted: GroupFilter, lags: dict[int, int], mark: object
    ) -> None:
        def counted(answer: object) -> None:
            assert isinstance(mark, MarkState)
            if isinstance(answer, Lag):
                lags[mark.partition] = answer.events

        if isinstance(mark, MarkState):
            ask(ReadLag.of(mark.partition, mark.position, wanted, local=True), reply=counted)
