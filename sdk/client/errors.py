"""The errors that only a client or its consumers raise. `storage.model.errors` has the others.

A call has three possible outcomes. It returns; it raises a `Rejected`, which means that it had no effect;
or it raises `OutcomeUnknown`, which means that an append may have committed and can safely be repeated with
the same event ids. Reads never raise `OutcomeUnknown`.
"""

from allsource.storage.model.arguments import describe_value
from allsource.storage.model.errors import AllsourceError, InvalidRequest, Rejected, Unavailable

RETRY_AFTER_MAX_S = 86_400


class ConnectionRefused(Rejected):
    """The cluster rejects this client: wrong secret, wrong cluster, or an incompatible version.

    `details["reason"]` is the protocol's error code. A retry without a change fails again.
    """

    code = "connection_refused"


class ClientClosed(Unavailable):
    """The client is closed or was never opened, so none of its calls can succeed."""

    code = "client_closed"


class UnreadableAnswer(Unavailable):
    """A node's response to a read did not contain valid events. The connection was closed."""

    code = "unreadable_answer"


class HandlerFailed(AllsourceError):
    """A handler used up its attempts, and the group has `poison="stop"`. Also raised if
    the database of a `table` kept failing during a claim, or if the member would miss or repeat events.

    `details` identify the event, and the handler's error is the cause. The event is handled again at the
    next run, unless `allsource groups skip` skips it.
    """

    code = "handler_failed"
    stored_message = ""
    """The text that the group stores, if it is not the message."""


class PartitionLost(AllsourceError):
    """Another member of the group has claimed the partition, and will handle its events in progress."""

    code = "partition_lost"


class EventNotHandled(Rejected):
    """The group has passed an awaited event without handling it, or a read model has stopped before it.

    `details["reason"]` is `"parked"`, `"discarded"`, `"skipped"` or `"gap"`.
    """

    code = "event_not_handled"


class WaitTimeout(Unavailable):
    """The group has not handled the awaited events in time, and may still do so. An awaited append is
    stored, unless `details["reason"]` is `"not_relayed"`: it is then one of an outbox, and was not
    found."""

    code = "wait_timeout"


class Park(Exception):
    """Raise this in a handler to park its event without further attempts, also with `poison="stop"`.

    The group stores `reason` as the event's error. The events of a batch are first handled one at a time,
    so the handler must raise it again for the event that it means.
    """

    def __init__(self, reason: str) -> None:
        if not isinstance(reason, str) or not reason:
            raise InvalidRequest(f"the reason of Park must be some text, not {describe_value(reason)}")
        super().__init__(reason)
        self.reason = reason


class RetryAfter(Exception):
    """Raise this in a handler to set the delay before the next attempt: from 0 seconds to one day.

    The call counts as a failed attempt, so `poison` applies after the last one.
    """

    def __init__(self, seconds: float) -> None:
        is_number = isinstance(seconds, int | float) and not isinstance(seconds, bool)
        if not (is_number and 0 <= seconds <= RETRY_AFTER_MAX_S):
            raise InvalidRequest(
                f"RetryAfter takes 0 to {RETRY_AFTER_MAX_S} seconds, not {describe_value(seconds)}"
            )
        super().__init__(seconds)
        self.seconds = seconds
