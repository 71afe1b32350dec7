"""Appends through the outbox, in Django's transactions."""

from __future__ import annotations

from collections.abc import Iterable

from django.db import connections

from allsource.django.conf import outbox_options
from allsource.outbox import Outbox, OutboxAppend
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
    using: str = "default",
) -> OutboxAppend:
    """`Outbox.append` on the database with the alias `using`. The append commits or rolls back with the
    enclosing `transaction.atomic()`, also a nested one. Outside of one, it commits at once."""
    return Outbox(**outbox_options()).append(
        connections[using],
        stream,
        events,
        expected_version,
        labels=labels,
        timers=timers,
        cancel_timers=cancel_timers,
    )
