"""Lets a read of many partitions continue without those that are unavailable."""

from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

from allsource.storage.model.errors import Unavailable
from allsource.storage.model.partition import partition_of
from allsource.storage.model.stream_names.groups import stream_of_group


class PartitionReads:
    """The reads for one result. With `allow_partial`, a partition that has failed once is not asked again,
    so an outage costs one timeout. Otherwise a read raises its error."""

    def __init__(self, *, allow_partial: bool = False) -> None:
        self._allow_partial = allow_partial
        self.errors: dict[int, Unavailable] = {}
        """The error of each partition that could not be read."""

    async def read[T](self, partition: int, read: Callable[[], Awaitable[T]]) -> T | None:
        """The result of a read of this partition; None if the partition is unavailable."""
        if partition not in self.errors:
            try:
                return await read()
            except Unavailable as error:
                if not self._allow_partial:
                    raise
                self.errors[partition] = error
        return None


@contextmanager
def naming_own_partition(group: str, partitions: int) -> Iterator[None]:
    """Add the partition to the error of a failed read of the group's own stream or of its coordinator."""
    try:
        yield
    except Unavailable as error:
        partition = partition_of(stream_of_group(group), partitions)
        message = f"partition {partition}, which stores group {group!r}, is unavailable: {error.message}"
        raise type(error)(message, **{"partition": partition, **error.details}) from error
