"""Appends through the outbox, in Django's transactions."""

from collections.abc import Iterable
from typing import Any

from django.apps import apps
from django.db import DEFAULT_DB_ALIAS, connections, router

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

    Without `using`, it takes the default database, or else the only one in which your routers migrate the
    outbox. It raises `InvalidRequest` in a transaction of another database, unless both databases have
    one and `ATOMIC_REQUESTS` is set for the other.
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
    """Django does not record how the blocks of different databases nest, so any of them could roll back
    alone. `ATOMIC_REQUESTS` opens a transaction in each database, which says nothing about the append."""
    alias = DEFAULT_DB_ALIAS
    if not _has_outbox(alias) and len(candidates := list(filter(_has_outbox, connections))) == 1:
        alias = candidates[0]
    for other in connections.all(initialized_only=True):
        if other is not connections[alias] and (depth := _depth(other)):
            is_of_request = depth == 1 and other.settings_dict["ATOMIC_REQUESTS"]
            if not (is_of_request and _depth(connections[alias])):
                choice = f"using={other.alias!r}, or " if _has_outbox(other.alias) else ""
                raise InvalidRequest(
                    f"this append would not roll back with the open transaction of database"
                    f" {other.alias!r}. Pass {choice}using={alias!r} for the outbox of that database"
                )
    return alias


def _has_outbox(alias: str) -> bool:
    if not (router.routers and apps.is_installed("allsource.django")):
        return True
    return router.allow_migrate_model(alias, apps.get_registered_model("allsource", "OutboxRow"))


def _depth(connection: Any) -> int:
    """The number of open transactions and savepoints, without those that surround a `TestCase`."""
    if connection.in_atomic_block:
        return sum(not block._from_testcase for block in connection.atomic_blocks)
    return int(connection.connection is not None and not connection.autocommit)
