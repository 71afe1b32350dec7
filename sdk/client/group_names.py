"""Finds the consumer groups of a store."""

import asyncio
from functools import partial

from allsource.client.client import Client, partition_count
from allsource.storage.groups.group_records import newest_type
from allsource.storage.groups.partition_reads import PartitionReads
from allsource.storage.model.partition import GROUPS
from allsource.storage.model.stream_names.groups import group_exists, group_of_stream


async def group_names(
    client: Client, reads: PartitionReads | None = None, *, complete: bool = True
) -> list[str]:
    """The names of all existing groups, sorted. Unless `complete`, those that the user may see suffice."""

    async def names_in(partition: int) -> list[str]:
        streams = await client.list_streams(
            partition=partition, prefix=GROUPS, limit=None, complete=complete
        )
        names = [name for stream in streams if (name := group_of_stream(stream.stream))]
        return [name for name in names if group_exists(await newest_type(client, name))]

    reads, partitions = reads or PartitionReads(), range(partition_count(client))
    found = await asyncio.gather(*[reads.read(each, partial(names_in, each)) for each in partitions])
    return sorted(name for names in found for name in names or ())
