"""Works out whether a read model has dealt with an erasure, from what its group has stored."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Literal, TypeAlias

from allsource.storage.groups.group_records import (
    DeadLetters,
    GroupReader,
    read_definition,
    skipped_positions,
    subjects_of,
)
from allsource.storage.model.partition import DELETIONS, partition_of
from allsource.storage.model.stream_names.group_filter import EVERYTHING
from allsource.storage.model.stream_names.groups import (
    KEEPS_ERASED,
    mark_of_group,
    parked_stream,
    table_mark,
)

ErasureProgress: TypeAlias = Literal["no_table", "unaware", "parked", "skipped", "behind", "keeps", "clear"]
"""`no_table`: the group is no read model. `unaware`: its members are of a release that gets no notices.
`parked`, `skipped`, `behind`: it has parked a notice, was moved past one, or has not reached one. `keeps`:
it has `on_erased="keep"`. `clear`: it has handled or discarded the notices, or they do not concern it."""

_WORST_FIRST: tuple[ErasureProgress, ...] = ("parked", "skipped", "behind", "keeps")


async def erasure_progress(
    store: GroupReader, group: str, partitions: int, erasures: Mapping[str, int]
) -> ErasureProgress:
    """`erasures` has the position of each erased stream's deletion record. Raises the errors of reads."""
    kinds = await asyncio.gather(*[store.read_mark(each, table_mark(group)) for each in range(partitions)])
    if not any(kind.position for kind in kinds):
        return "no_table"
    wanted = (await read_definition(store, group)).filter or EVERYTHING
    by_partition: dict[int, dict[str, int]] = {}
    for stream, position in erasures.items():
        if stream.startswith(wanted.prefixes or wanted.prefix):
            by_partition.setdefault(partition_of(stream, partitions), {})[stream] = position
    if by_partition and not wanted.notices:
        return "unaware"

    async def progress_in(partition: int, notices: dict[str, int]) -> ErasureProgress:
        if kinds[partition].position == KEEPS_ERASED:
            return "keeps"
        # The mark comes first, because it passes a notice only after the notice is parked.
        mark = await store.read_mark(partition, mark_of_group(group))
        letters = await DeadLetters.read(store, parked_stream(group, partition, partitions))
        parked = [each for each in letters.parked.values() if each.stream.startswith(DELETIONS)]
        subjects = await subjects_of(store, parked)
        if any(each[:2] not in subjects or subjects[each[:2]] in notices for each in parked):
            return "parked"
        skipped = await skipped_positions(store, group, partition)
        if any(position in skipped for position in notices.values()):
            return "skipped"
        return "behind" if mark.position < max(notices.values()) else "clear"

    found = await asyncio.gather(*[progress_in(*each) for each in by_partition.items()])
    return next((each for each in _WORST_FIRST if each in found), "clear")
