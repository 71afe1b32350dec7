"""Keeps Alembic's autogenerate from dropping allsource's tables, which an application's metadata may lack.

Alembic 1.18 and later load this module by its entry point, in every project that has installed allsource.
Before 1.18, Alembic gets it when `env.py` imports it. Nothing changes in the database, so a deliberate
`DROP TABLE` or `drop_all` works.
"""

import logging
import sys
from collections.abc import Iterator
from types import ModuleType
from typing import Any

OF_APPLICATIONS = frozenset(["allsource_outbox", "allsource_outbox_relay", "allsource_marks"])
OF_A_STORE = frozenset(
    [
        *("allsource_migrations", "store", "partitions", "event_streams", "events", "marks", "meta"),
        *("log", "log_parts", "log_marks", "hard_states", "deleted_parts"),
        *("event_labels", "log_labels", "timers"),
    ]
)
"""These are ours only in a schema that has `allsource_migrations`."""


class _IterableModule(ModuleType):
    """Alembic 1.18.0 to 1.20.0 iterate over an entry point. Later releases warn unless it is a module."""

    def __iter__(self) -> Iterator[ModuleType]:
        yield self


def setup(plugin: Any) -> None:
    """The entry point. Its name begins with `alembic.autogenerate.`, so that it is on by default."""
    from alembic.util import DispatchPriority

    plugin.add_autogenerate_comparator(_keep_tables, "schema", priority=DispatchPriority.LAST)


def _register(comparators: Any) -> None:
    """Add the same step to Alembic's global registry, after its own comparisons."""
    from alembic import util

    last = {"priority": util.DispatchPriority.LAST} if hasattr(util, "DispatchPriority") else {}
    comparators.dispatch_for("schema", **last)(_keep_tables)


def _keep_tables(_context: object, upgrade: Any, _schemas: object) -> None:
    """Remove the drops of our tables from a migration, and those of their indexes."""
    from alembic.operations.ops import DropTableOp

    dropped = {(each.schema, each.table_name) for each in upgrade.ops if isinstance(each, DropTableOp)}
    kept = {
        (schema, name)
        for schema, name in dropped
        if name in OF_APPLICATIONS or (name in OF_A_STORE and (schema, "allsource_migrations") in dropped)
    }
    for name in sorted(name for _, name in kept):
        logging.getLogger("alembic.autogenerate").info("Keeping table %r, which belongs to allsource", name)
    upgrade.ops[:] = [
        each
        for each in upgrade.ops
        if (getattr(each, "schema", None), getattr(each, "table_name", None)) not in kept
    ]


sys.modules[__name__].__class__ = _IterableModule
# While Alembic loads its entry points, it has no registry yet.
if hasattr(sys.modules.get("alembic.autogenerate"), "comparators"):
    _register(sys.modules["alembic.autogenerate"].comparators)
