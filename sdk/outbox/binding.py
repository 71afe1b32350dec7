"""Binds an outbox to the store of its first relay. A relay deletes each row that it has stored, so rows
that went to another store would be lost.

The outbox's identity ends in that store's *stamp*: the history with which the store was founded. As with
the positions of a read model, a restore keeps that history, and a new store has another. An outbox also
belongs to a store that has its fence (`term`), which `allsource move` takes along. An identity without a
stamp is bound by the fence alone.

The identity that a namespace's user gives an outbox begins with that namespace's prefix, and so do its
marks. Every later relay uses the same marks, whoever its user is.

The node of a test ends with the test, so it binds no outbox.
"""

from allsource.client.client import Client
from allsource.outbox.term import FENCES, fence_of
from allsource.storage.model.errors import AccessDenied, InvalidRequest
from allsource.storage.model.history import current_history, founding_of
from allsource.storage.model.reads.subscriptions import EventSource

_TEST = "test"


async def prefix_of(client: Client) -> str:
    """The beginning of the identities that the client's user gives. Empty unless it has a namespace."""
    prefix = (await client.cluster()).get("mark_prefix")
    return f"{prefix}{FENCES}" if prefix else ""


async def has_fence(client: Client, outbox: str | None, prefix: str) -> bool:
    """Whether a relay has served the outbox with this identity in the client's store."""
    try:
        return (await client.read_mark(0, fence_of(outbox or prefix))).generation > 0
    except AccessDenied as error:
        if not prefix:
            raise
        raise AccessDenied(
            f"the marks of this outbox, {fence_of(outbox or prefix)!r}, are outside the user's namespace."
            " To bring them in, let a relay of the earlier user empty the outbox, stop that relay, and run"
            " in the outbox's database: DELETE FROM allsource_outbox_relay",
            **error.details,
        ) from None


async def stamp_of(client: Client) -> str:
    """The end of the identities of the outboxes that begin with the client's store."""
    view = await client.cluster()
    history = current_history(founding_of(await client._feed.lineage(EventSource("partition", 0))))
    is_test = (view.get("cluster"), view.get("storage")) == (_TEST, "memory")
    return f"-{_TEST if is_test else 'store'}-{history:x}"


def is_of_a_test(outbox: str) -> bool:
    """Whether the outbox got this identity on a `MemoryNode`."""
    return f"-{_TEST}-" in outbox.rpartition(FENCES)[2]


def another_store() -> InvalidRequest:
    """The error of a relay whose client is not of the outbox's store."""
    return InvalidRequest(
        "this outbox belongs to another store than the relay's, so no row was sent. Give the relay that"
        " store's address, as with --node, and give a test a database of its own. To send the rows to this"
        " store from now on, run in the outbox's database: DELETE FROM allsource_outbox_relay",
        reason="another_store",
    )
