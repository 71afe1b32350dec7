"""A transactional outbox: append in a transaction of the application's own database.

::

    outbox = Outbox()
    outbox.create(connection)                     # once
    outbox.append(connection, "order-1", events)  # commits or rolls back with the caller's transaction

A `Relay`, or `allsource relay URL`, moves the committed rows into the store.
"""

from allsource.client.consuming.outbox_wait import OutboxAppend
from allsource.outbox.held import HeldRow, HeldRows
from allsource.outbox.metadata import add_tables, include_name
from allsource.outbox.relay import Relay
from allsource.outbox.writer import Outbox

__all__ = ["HeldRow", "HeldRows", "Outbox", "OutboxAppend", "Relay", "add_tables", "include_name"]
