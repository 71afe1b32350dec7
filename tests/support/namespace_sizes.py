"""Counts a namespace's size as a client can, to compare it with what the nodes report."""

from allsource.storage.model.cleanup.namespace_sizes import LABEL_BYTES
from allsource.storage.model.packing import pack


async def counted(client, namespace, timed_streams=()):
    """The least and the most bytes that its live events and the timers of these streams can count."""
    size = slack = 0
    for prefix in namespace.stream_prefixes:
        for info in await client.list_streams(prefix=prefix):
            previous = ()
            async for event in client.stream(info.stream):
                # Labels count once for each append, and a reader cannot tell where one ends.
                labels = sum(LABEL_BYTES + len(label.encode()) for label in event.labels)
                size += labels * (event.labels != previous)
                slack += labels * (event.labels == previous)
                previous = event.labels or previous
                packed = len(pack((bytes(16), event.type, event.data, event.metadata, 0)))
                size += 0 if event.erased else packed
                # A chunk's array adds a byte. An import can append an event that only looks erased.
                slack += 1 + packed * event.erased
    for stream in filter(lambda name: name.startswith(namespace.stream_prefixes), timed_streams):
        for timer in await client.timers(stream):
            size += len(pack((timer.name, timer.due_us, tuple(timer.event), timer.labels)))
    return size, size + slack


def reported(status, name):
    """A namespace in a cluster's status; None while it is missing or being counted."""
    return next(
        (each for each in status["namespaces"] if each["name"] == name and not each["counting"]), None
    )


def is_within(bounds, namespace):
    return namespace is not None and bounds[0] <= namespace["size_bytes"] <= bounds[1]
