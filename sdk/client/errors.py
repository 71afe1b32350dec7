"""The errors that only a client raises. `storage.model.errors` has the rest of the hierarchy.

A call has three possible outcomes. It returns; it raises a `Rejected`, which means that it had no effect;
or it raises `OutcomeUnknown`, which means that an append may have committed and can safely be repeated with
the same event ids. Reads never raise `OutcomeUnknown`.
"""

from __future__ import annotations

from allsource.storage.model.errors import Rejected, Unavailable


class ConnectionRefused(Rejected):
    """The cluster rejects this client: wrong secret, wrong cluster, or an incompatible protocol version.

    `details["reason"]` is the protocol's error code. A retry without a change fails again.
    """

    code = "connection_refused"


class ClientClosed(Unavailable):
    """The client is closed or was never opened, so none of its calls can succeed."""

    code = "client_closed"


class UnreadableAnswer(Unavailable):
    """A node's response to a read did not contain valid events. The connection was closed."""

    code = "unreadable_answer"
