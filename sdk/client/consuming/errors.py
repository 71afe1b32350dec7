"""The errors of consumers."""

from __future__ import annotations

from allsource.storage.model.errors import AllsourceError


class HandlerFailed(AllsourceError):
    """A handler used up its attempts, and the group does not park events (`poison="stop"`). Also raised if
    the database of a `table` kept failing during a claim, or if the table is ahead of the store.

    `details` identify the event, and the handler's error is the cause. The event is handled again at the
    next run, unless `allsource groups skip` skips it.
    """

    code = "handler_failed"
    stored_message = ""
    """The message without the event's data, if it has any (`attempts.without_data`)."""


class PartitionLost(AllsourceError):
    """Another member of the group has claimed the partition, and will handle its events in progress."""

    code = "partition_lost"
