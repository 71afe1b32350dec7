"""The app's configuration, which Django finds by this module's name."""

import re
from typing import Any

from django.apps import AppConfig, apps
from django.core import checks
from django.db import connections, router
from django.views.debug import SafeExceptionReporterFilter, get_default_exception_reporter_filter

from allsource.django.isolation import real_names


class AllsourceConfig(AppConfig):
    """The app of the outbox and of the positions of read models."""

    name = "allsource.django"
    label = "allsource"

    def ready(self) -> None:
        """Register the system check, and record the databases before a test runner renames them."""
        real_names()
        checks.register(_check_sqlite)
        _hide_addresses()


def _hide_addresses() -> None:
    """Error mails and debug pages list the settings and the environment. Django masks a value by its key,
    and does not expect a password in an address. A project's filter can have a pattern of its own."""
    holder: Any
    for holder in (SafeExceptionReporterFilter, get_default_exception_reporter_filter()):
        if (hidden := getattr(holder, "hidden_settings", None)) and not hidden.search("ADDRESSES"):
            pattern = f"{hidden.pattern}|^ADDRESSES$|^ALLSOURCE_NODES?$"
            holder.hidden_settings = re.compile(pattern, hidden.flags)


def _check_sqlite(**_: Any) -> list[checks.CheckMessage]:
    """SQLite fails a deferred transaction at once, without its timeout, if it writes after a read while
    another connection writes. A relay does so about once a second."""
    outbox = apps.get_registered_model("allsource", "OutboxRow")
    return [
        checks.Warning(
            f"Beside a relay, transactions on the SQLite database {alias!r} that read and then write"
            " can fail with 'database is locked'.",
            hint='Add "transaction_mode": "IMMEDIATE" to its OPTIONS.',
            id="allsource.W001",
        )
        for alias in connections
        if _is_deferred_sqlite(alias) and router.allow_migrate_model(alias, outbox)
    ]


def _is_deferred_sqlite(alias: str) -> bool:
    database = connections.settings[alias]
    if not database["ENGINE"].endswith(("sqlite3", "spatialite")):  # another driver may not be installed
        return False
    connection: Any = connections[alias]
    mode = database["OPTIONS"].get("transaction_mode") or "DEFERRED"
    return mode.upper() == "DEFERRED" and not connection.is_in_memory_db()
