"""`ConsumerGroup`: the client's handle on a consumer group.

It is a `GroupControl` whose writes are retried through a short outage, and can also reset and delete the
group.
"""

import asyncio
from functools import partial
from itertools import chain
from math import inf

from allsource.client.consuming.bound_store import BoundStore
from allsource.client.consuming.catching_up import CatchUp
from allsource.client.consuming.log import LOG
from allsource.client.consuming.outbox_wait import OutboxAppend, OutboxWait
from allsource.client.consuming.retry import persist, persist_for
from allsource.client.consuming.running_calls import untimed
from allsource.client.consuming.store import Access
from allsource.client.consuming.waiting import Appended, Wait
from allsource.client.errors import ClientClosed
from allsource.common.appending.causes import current_call
from allsource.common.groups.gaps import Gap as Gap
from allsource.common.groups.gaps import Gaps
from allsource.common.groups.group_control import ABOVE_CLAIMS, GroupControl
from allsource.common.groups.group_control import GroupPartition as GroupPartition
from allsource.common.groups.group_control import GroupState as GroupState
from allsource.common.groups.group_control import UnavailablePartition as UnavailablePartition
from allsource.common.groups.pause_wait import PauseWait, unconfirmed_warning
from allsource.common.subscriptions.subscription import Start, check_start, first_of
from allsource.storage.groups.group_records import DiscardedEvent as DiscardedEvent
from allsource.storage.groups.group_records import ParkedEvent as ParkedEvent
from allsource.storage.groups.group_records import read_definition
from allsource.storage.model.answers import AppendResult
from allsource.storage.model.arguments import NUMBER_MAX, describe_value, seconds
from allsource.storage.model.entry import Mark
from allsource.storage.model.errors import (
    HistoryChanged,
    InvalidRequest,
    MarkRefused,
    OutcomeUnknown,
    Unavailable,
)
from allsource.storage.model.events import NewEvent
from allsource.storage.model.partition import DELETIONS
from allsource.storage.model.reads.subscriptions import EventSource
from allsource.storage.model.stream_names.group_filter import EVERYTHING
from allsource.storage.model.stream_names.groups import (
    DELETED,
    READS_NOTICES,
    attempts_mark,
    deleted_mark,
    mark_of_group,
    parking_mark,
    skip_mark,
    table_mark,
)
from allsource.storage.model.stream_names.prefixes import prefix_for


class ConsumerGroup(GroupControl):
    """A handle to inspect and change a consumer group. Its calls raise the client's usual errors."""

    def __init__(self, access: Access, name: str, retry_s: float = inf) -> None:
        """`retry_s` is how long a failed write is retried."""
        retry = partial(persist_for, retry_s)
        super().__init__(name, access.store, access.feed, access.beat, access.count_lag, retry)
        self._retry_s = retry_s
        self._access = access

    async def pause(self) -> tuple[str, ...]:
        """Pause the group until `resume`. When the call returns, no member starts another event. Calls in
        progress continue, and their members stay in `state().members` until they have ended.

        It waits for a member that does not respond for 10 seconds at most. It returns the names of such
        members, and logs a warning. In a handler of this group, it returns without waiting. It raises
        `OutcomeUnknown` if an HTTP worker's batch takes over a minute, or the store fails during the wait.
        """
        await self._begin_pause()
        if (call := current_call()) is not None and call.is_running and call.group == self.name:
            return ()  # the wait would end the handler's own claim, which it needs to divide a failed batch
        wait = PauseWait()
        try:
            with untimed():
                await wait.run(partial(persist_for, self._retry_s, partial(self._beat, self.name)))
        except ClientClosed:
            raise
        except Unavailable as error:
            raise OutcomeUnknown(
                f"the group is paused, but its members may still start events: {error.message}"
            ) from error
        if wait.unconfirmed:
            LOG.get().warning("%s", unconfirmed_warning(self.name, wait.unconfirmed))
        return wait.unconfirmed

    async def wait_for(self, append: AppendResult | OutboxAppend, *, timeout_s: float = 5.0) -> None:
        """Return when the group has handled the events of an append, or its filter passes over them. With a
        table, their effects are committed by then. For the append of an outbox, it first waits for the
        relay, and needs the role `read` on the stream.

        Raises `EventNotHandled` if one of them is parked, discarded or skipped, `WaitTimeout` after
        `timeout_s`, and `HistoryChanged` if a restore has lost the append.
        """
        if not isinstance(append, AppendResult | OutboxAppend):
            raise InvalidRequest(f"wait_for takes the result of an append, not {describe_value(append)}")
        seconds("timeout_s", timeout_s, 86_400)
        store, find_id = self._access.store, self._access.find_id
        wait_of = partial(Wait, store, self._count_lag, self.name, len(self._partitions))
        if isinstance(append, OutboxAppend):
            assert find_id is not None  # only a node's own members have none, and they do not wait
            await OutboxWait(store, find_id, append, wait_of).run(timeout_s)
            return
        partition = self._checked(append.partition)
        events = Appended(partition, append.first_position, append.last_position, append.token)
        await wait_of(events).run(timeout_s, persist)

    async def caught_up(self, *, timeout_s: float = 60.0) -> None:
        """Return when the group has handled every event that was stored before this call. With a table,
        their effects are committed by then. Events that are skipped, discarded or outside the filter need
        no handling. Neither do deleted ones, except in a read model's `gaps`.

        It waits through outages, resets and replays, and while the group is paused or does not exist yet.
        Raises `EventNotHandled` if the group has got there but some of the events are parked, or if a
        member has stopped at a gap, and `WaitTimeout` after `timeout_s`.
        """
        await CatchUp(self._access, self.name).run(seconds("timeout_s", timeout_s, 86_400))

    async def gaps(self) -> list[Gap]:
        """Return the deleted events that a read model selects and has not handled, by partition and stream.
        It stops before them. A parked event that was deleted counts too, and stays parked. It needs the
        role `read` on the group's streams."""
        return list(chain(*await asyncio.gather(*[self._gaps_in(each) for each in self._partitions])))

    async def accept_gaps(self) -> list[Gap]:
        """Let a read model continue without the events of its present `gaps`, and return those. A later
        deletion stops it again."""
        accepted = [self._gaps_in(each, accepts=True) for each in self._partitions]
        return list(chain(*await asyncio.gather(*accepted)))

    async def _gaps_in(self, partition: int, *, accepts: bool = False) -> list[Gap]:
        store, writer = self._access.store, await self._writer(partition)
        if not (await store.read_mark(partition, table_mark(self.name))).position:
            return []
        wanted = (await read_definition(store, self.name)).filter or EVERYTHING
        position = (await store.read_mark(partition, mark_of_group(self.name))).position
        gaps = Gaps(store, self.name, partition, len(self._partitions))
        found = await gaps.find(wanted, range(position + 1, NUMBER_MAX))
        letters = await self._dead_letters(partition)
        firsts = [letters.of_stream(stream)[0] for stream in letters.by_stream]
        lost = [
            Gap(partition, each.stream, (each.type,)) for each in firsts if await self._is_deleted(each)
        ]
        if accepts and found:
            newest = max(taken.record for each in found for taken in each.taken)
            await self._retry(partial(gaps.set_baseline, writer, accepted=newest))
        if accepts and lost and position:  # it drops the parked events that are deleted
            await self.skip(partition, position)
        return [each.gap for each in found] + lost

    async def _is_deleted(self, parked: ParkedEvent) -> bool:
        if parked.stream.startswith(DELETIONS):  # a notice
            return False
        page = await self._access.store.read_partition(
            parked.partition, from_position=parked.position, limit=1, prefix=prefix_for(parked.stream)
        )
        return all(event.position != parked.position for event in page.events)

    async def reset(
        self, start: Start = "beginning", partition: int | None = None, *, only_back: bool = False
    ) -> None:
        """Move the group to `start`, in one partition or in all, to repeat or skip events. Parked and
        discarded events from there on are delivered again, and earlier ones stay as they are. With
        `only_back`, the group stays where it is behind `start`, so it skips nothing. Raises
        `InvalidRequest` for a group with a table, unless `start` is "end"."""
        check_start(start)
        chosen = self._partitions if partition is None else [self._checked(partition)]
        has_table = await self.has_table()
        if has_table and start != "end":
            raise InvalidRequest(
                f"group {self.name!r} keeps its position in a table, and a reset would apply events to its "
                "database twice. To rebuild, call the consumer's `rebuild`, which also resets the group's "
                "rows in allsource_marks. To move on, skip events or reset to the end"
            )
        is_paused_here = await self._pause_if_ordered()
        await asyncio.gather(
            *[
                self._reset(partition, start, only_forward=has_table, only_back=only_back)
                for partition in chosen
            ]
        )
        await (self.resume() if is_paused_here else self._notify_members())

    async def _pause_if_ordered(self) -> bool:
        """Keep an ordered member from starting while only some partitions have moved. Returns whether this
        call has paused the group."""
        if (
            not (await read_definition(self._store, self.name)).ordered
            or (await self._beat(self.name)).paused
        ):
            return False
        await self._begin_pause()
        return True

    async def _writer(self, partition: int) -> BoundStore:
        writer = BoundStore(self._access, partition, HistoryChanged)
        await writer.bind()
        return writer

    async def _reset(self, partition: int, start: Start, *, only_forward: bool, only_back: bool) -> None:
        writer = await self._writer(partition)
        first = await first_of(self._access.feed, EventSource("partition", partition), start)
        if only_back:  # it moves in any case, because a member may have handled events beyond its mark
            mark = await writer.read_mark(partition, mark_of_group(self.name))
            if not mark.index:
                return
            first = min(first, mark.position + 1)
        await self._move(writer, partition, first - 1, only_forward=only_forward)

    async def has_table(self) -> bool:
        """Whether the group's members keep their position in a table."""
        name = table_mark(self.name)
        marks = await asyncio.gather(
            *[self._store.read_mark(partition, name) for partition in self._partitions]
        )
        return any(mark.position for mark in marks)

    async def delete(self) -> None:
        """Delete the group's positions and parked events. Present and future members start as in a new
        group. A member whose table still has positions stops, until the read model is rebuilt."""
        await self._pause_if_ordered()
        await self._forget()
        await self._record(DELETED)

    async def _forget(self, *, above: int = 0, has_table: bool = False) -> None:
        """Forget the positions and the parked events, with generations higher than `above`. With
        `has_table`, the group's table has just been emptied."""
        await asyncio.gather(*[self._forget_in(each, above, has_table) for each in self._partitions])

    async def _forget_in(self, partition: int, generation: int, has_table: bool) -> None:
        name, links = mark_of_group(self.name), self._links(partition)
        while True:
            state = await self._store.read_mark(partition, name)
            generation = max(generation, state.generation) + ABOVE_CLAIMS
            marks = [
                Mark(name, 0, generation),
                Mark(deleted_mark(self.name), generation, 0),
                Mark(parking_mark(self.name), 0, generation),
                Mark(attempts_mark(self.name), 0, generation),
                Mark(skip_mark(self.name), 0, generation),
                Mark(table_mark(self.name), READS_NOTICES if has_table else 0, generation),
            ]
            forgotten = NewEvent.json(DELETED, {})
            try:
                await self._retry(
                    lambda: self._access.store.append(links, forgotten, marks=marks)  # noqa: B023 (awaited here)
                )
            except MarkRefused:
                continue
            return
