"""Creates a database's consumer groups on the cluster, for `allsource move`. Each step can be repeated.

A group is created paused before the events are copied, and started after them. Events get new positions,
but a read model's table still holds the old ones. So the group's definition gets an *origin*: the old and
new ends of the partitions, with which a member converts the table's positions.

A member *claims* a partition by raising the generation of the group's marks there.
"""

from collections.abc import Sequence
from contextlib import suppress

import msgspec

from allsource.cli.output import note
from allsource.cli.transfer.destination import Destination
from allsource.cli.transfer.move.source import Source
from allsource.client import Client, Mark, NewEvent, WrongExpectedVersion
from allsource.common.groups.group_control import ABOVE_CLAIMS, GroupState
from allsource.common.groups.origin import NewPartition, OldPartition, Origin, Pairs, read_origin
from allsource.storage.concurrency.tasks import for_each
from allsource.storage.groups.group_records import defining, read_definition
from allsource.storage.model.appends.append import AppendPart, AppendRequest
from allsource.storage.model.chunks import pack_events
from allsource.storage.model.expected import NO_STREAM
from allsource.storage.model.history import pairs_of
from allsource.storage.model.printable import pluralize
from allsource.storage.model.reads.subscriptions import EventSource
from allsource.storage.model.stream_names.groups import (
    HAS_TABLE,
    committed_mark,
    mark_of_group,
    prefix_mark,
    scope_mark,
    skip_mark,
    stream_of_group,
    table_mark,
)
from allsource.storage.model.stream_names.prefixes import PREFIXES_MAX


class MovedGroup:
    """One group. `database` is the client of the source."""

    def __init__(self, state: GroupState, source: Source, database: Client, cluster: Destination) -> None:
        self._state, self._source, self._database, self._cluster = state, source, database, cluster
        self._name = state.name
        claims = [mark.generation for mark in source.marks_named(mark_of_group(state.name))]
        self._generation = max(claims) + ABOVE_CLAIMS
        """The generation of the group's marks on the cluster. It exceeds those in the database, because
        handlers use generations as fencing tokens."""

    async def create_paused(self, time_us: int) -> None:
        """Create the group paused, so that a worker which starts too early does not handle the copied
        events. `time_us` dates the append, and must not be after any of those events."""
        await self._set_positions([0] * self._cluster.partitions, generation=1)
        events = defining(await read_definition(self._database, self._name), paused=True)
        part = AppendPart(stream_of_group(self._name), NO_STREAM, pack_events(events, compress=False))
        with suppress(WrongExpectedVersion):  # an earlier run has created it
            await self._cluster.append(AppendRequest((part,), timestamp_us=time_us))

    async def start(self, ends: Sequence[int]) -> None:
        """Move the group to the `ends` of the copied partitions. Then store its origin, and resume it
        unless it was paused in the database."""
        client, name = self._cluster.client, self._name
        if await self._cluster.retrying(read_origin, client, name) is not None:
            return  # an earlier run has started it
        await self._set_positions(ends, self._generation)
        new = [NewPartition(end, await _lineage(client, partition)) for partition, end in enumerate(ends)]
        origin = Origin(self._generation, await self._old_partitions(), new)
        definition = await read_definition(self._database, name)
        # `defining` returns the event with the definition, and a second event if the group is paused.
        created, *pause = defining(definition, paused=self._state.paused)
        data = msgspec.to_builtins(definition) | {"origin": msgspec.to_builtins(origin)}
        events = [NewEvent.json(created.type, data), *pause]
        await self._cluster.retrying(client.append, stream_of_group(name), events)

    async def _set_positions(self, positions: Sequence[int], generation: int) -> None:
        """Set the group's position in each partition, and copy the marks of `_last_claim` beside it."""
        claim_marks = [mark._replace(generation=generation) for mark in self._last_claim()]

        async def set_in(partition: int) -> None:
            position = Mark(mark_of_group(self._name), positions[partition], generation)
            # With the skip mark, this position counts as a reset, which scavenging keeps (rule 115).
            skip = Mark(skip_mark(self._name), 0, generation)
            await self._cluster.move_marks(partition, (position, skip, *claim_marks))

        await for_each(range(len(positions)), set_in)

    def _last_claim(self) -> list[Mark]:
        """The marks that say whether the group has a table, and in which streams retention waits for it."""
        name, marks = self._name, self._source.marks[0]
        names = [table_mark(name), scope_mark(name), *(prefix_mark(name, n) for n in range(PREFIXES_MAX))]
        found = [marks[each] for each in names if each in marks]
        if found and len({mark.position for mark in self._source.marks_named(names[0])}) > 1:
            found[0] = found[0]._replace(position=HAS_TABLE)  # a partition may have passed over notices
        # Marks of another generation are left over from earlier claims.
        return [mark for mark in found if mark.generation == found[0].generation]

    async def _old_partitions(self) -> list[OldPartition]:
        """For each partition of the database: the position that the group's table must have reached, the
        end, the lineage, and the discarded events."""
        name, old = self._name, []
        if discarded := await self._database.group(name).discarded():
            count = pluralize(len(discarded), "discarded event")
            note(f"allsource: group {name!r} has {count}, which only the old store lists")
        commits, skips = map(self._source.marks_named, (committed_mark(name), skip_mark(name)))
        for partition, _, position, end in self._state.partitions:
            # `commits` mirrors the positions in the table, and has generation 0 until it is first set. The
            # group's own `position` is further if its last events were skipped or left the table unchanged.
            if commits[partition].generation or skips[partition].position:
                position = min(position, commits[partition].position)
            discards = [event.position for event in discarded if event.partition == partition]
            old.append(OldPartition(position, end, await _lineage(self._database, partition), discards))
        return old


async def _lineage(client: Client, partition: int) -> Pairs:
    return pairs_of(await client._feed.lineage(EventSource("partition", partition)))
