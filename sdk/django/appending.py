"""Appends through the outbox, in Django's transactions."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from django.db import DEFAULT_DB_ALIAS, connections

from allsource.django.conf import outbox_options
from allsource.outbox import Outbox, OutboxAppend
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import Events
from allsource.storage.model.expected import Expectation
from allsource.storage.model.timers import Timer


def append(
    stream: str,
    events: Events,
    expected_version: Expectation = "any",
    *,
    labels: Iterable[str] = (),
    timers: Iterable[Timer] = (),
    cancel_timers: Iterable[str] = (),
    using: str | None = None,
) -> OutboxAppend:
    """`Outbox.append` on the database with the alias `using`. The append commits or rolls back with the
    enclosing `transaction.atomic()`, also a nested one. Outside of one, it commits at once.

    Without `using`, it takes the default database, and raises `InvalidRequest` in a transaction of another.
    """
    return Outbox(**outbox_options()).append(
        connections[_default_alias() if using is None else using],
        stream,
        events,
        expected_version,
        labels=labels,
        timers=timers,
        cancel_timers=cancel_timers,
    )


def _default_alias() -> str:
    """`ATOMIC_REQUESTS` opens a transaction in each database, which says nothing about the append."""
    for other in connections.all(initialized_only=True):
        if other.alias != DEFAULT_DB_ALIAS and (depth := _depth(other)):
            is_of_request = depth == 1 and other.settings_dict["ATOMIC_REQUESTS"]
            if not (is_of_request and _depth(connections[DEFAULT_DB_ALIAS])):
                raise InvalidRequest(
                    f"this append would not roll back with the open transaction of database"
                    f" {other.alias!r}. Pass using={other.alias!r}, or using={DEFAULT_DB_ALIAS!r} for the"
                    " outbox of the default database"
                )
    return DEFAULT_DB_ALIAS


def _depth(connection: Any) -> int:
    """The number of open transactions and savepoints, without those that surround a `TestCase`."""
    if connection.in_atomic_block:
        return sum(not block._from_testcase for block in connection.atomic_blocks)
    return int(connection.connection is not None and not connection.autocommit)
