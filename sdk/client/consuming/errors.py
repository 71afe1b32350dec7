"""How the work of a consumer can end."""

from __future__ import annotations

from allsource.storage.model.errors import AllsourceError


class HandlerFailed(AllsourceError):
    """A handler failed as often as it may, and its group does not set events aside (`poison="stop"`). Or
    the database of a `table` did, when a partition was claimed; or the table is ahead of the store.

    `details` say at which event; the handler's own error is the cause. The event is handled again when the
    consumer runs again, or is passed over by `allsource groups skip`; with a `table`, by a handler that
    does nothing but `advance`.
    """

    code = "handler_failed"


class PartitionLost(AllsourceError):
    """Another member of the group has the partition by now: what was begun there is its to finish."""

    code = "partition_lost"
