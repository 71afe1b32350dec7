"""Where a group stood in the database from which `allsource move` has brought it.

The move changes all positions, and cannot reach every table that has some. So it stores the origin beside
the group's definition, and a member converts its table (`client.read_models.conversion`).
"""

from contextlib import aclosing, suppress

import msgspec

from allsource.storage.groups.group_records import GroupReader
from allsource.storage.model.errors import NotFound
from allsource.storage.model.stream_names.groups import CREATED, stream_of_group

Pairs = list[tuple[int, int]]
"""A serialized lineage."""


class OldPartition(msgspec.Struct, frozen=True):
    """A partition of the database."""

    committed: int
    """The position that the group's table had reached."""
    end: int
    lineage: Pairs
    discarded: list[int]
    """The positions of the events that the group has discarded."""


class NewPartition(msgspec.Struct, frozen=True):
    """A partition of the cluster."""

    end: int
    """The last position that the move has copied."""
    lineage: Pairs


class Origin(msgspec.Struct, frozen=True):
    """What a group knows about its move."""

    generation: int
    """Its first on the cluster. All claims in the database had lower ones."""
    old: list[OldPartition]
    new: list[NewPartition]


class _Created(msgspec.Struct):
    origin: Origin


async def read_origin(store: GroupReader, group: str) -> Origin | None:
    """None if no move has brought the group."""
    with suppress(NotFound):
        async with aclosing(store.stream(stream_of_group(group), types=[CREATED])) as events:
            async for event in events:
                with suppress(ValueError):
                    return msgspec.json.decode(event.data, type=_Created).origin
    return None
