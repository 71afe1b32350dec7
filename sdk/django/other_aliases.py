"""Applies the rules of `read_models.other_connections` to the other aliases of `DATABASES`.

An alias that stands for the table's own tables is *joined*: during a handler's call, Django finds the
table's connection under that alias, as it does for a mirror in its tests. That is a standby, or a second
alias with the same settings. A member learns of one at its first statement, and repeats that call.

The call of a `consumer` cannot be repeated so. After its `advance`, a standby's cursors are replaced with
those of the table's connection.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial
from typing import Any

from django.conf import settings
from django.core.cache.backends.db import BaseDatabaseCache
from django.db import connections
from django.utils.module_loading import import_string

from allsource.client.read_models.other_connections import Destination, destination_of, writes
from allsource.client.read_models.settings_watch import repeat_call, share_no_transaction
from allsource.storage.model.errors import InvalidRequest

_OF_A_SESSION = "ENGINE", "NAME", "HOST", "PORT", "USER", "OPTIONS", "TIME_ZONE"
"""The settings that can change what a statement does."""


class OtherAliases:
    """What one table has learnt of them."""

    def __init__(self) -> None:
        self._joined: frozenset[str] = frozenset()
        self._unrelated: set[str] = set()

    @contextmanager
    def during_call(self, own: Any) -> Iterator[None]:
        """Surrounds a read model's call of its handler, in that thread."""
        _guard_others(own, self._look_at)
        replaced = {alias: connections[alias] for alias in self._joined}
        for alias in replaced:
            connections[alias] = own
        try:
            yield
        finally:
            for alias, connection in replaced.items():
                connections[alias] = connection

    def after_advance(self, own: Any) -> None:
        """For the rest of a consumer's transaction."""
        _guard_others(own, self._destination_of)

    def _destination_of(self, own: Any, other: Any) -> Destination:
        if other.alias in self._unrelated or other.vendor != own.vendor:
            return Destination.OTHER_DATABASE
        destination = destination_of(own.vendor, partial(_ask, own), partial(_ask, other))
        if destination is Destination.OTHER_DATABASE:
            self._unrelated.add(other.alias)
        return destination

    def _look_at(self, own: Any, other: Any) -> Destination:
        """Raises `CannotShare`."""
        destination = self._destination_of(own, other)
        is_alike = all(own.settings_dict[name] == other.settings_dict[name] for name in _OF_A_SESSION)
        if destination is Destination.STANDBY or (destination is Destination.SAME_TABLES and is_alike):
            self._joined |= {other.alias}
            repeat_call()
        elif destination is not Destination.OTHER_DATABASE:
            share_no_transaction()
        return destination


def _ask(connection: Any, sql: str) -> Sequence[Any]:
    """It bypasses the execute wrappers."""
    with connection.wrap_database_errors, closing(connection.connection.cursor()) as cursor:
        cursor.execute(sql)
        row: Sequence[Any] = cursor.fetchone()
        return row


def _guard_others(own: Any, look_at: Callable[[Any, Any], Destination]) -> None:
    """Guard this thread's other connections until the current `atomic` block of `own` ends. Django removes
    the last wrapper when a block of `execute_wrapper` ends, so the guard comes first."""
    for other in connections.all():
        if other is not own:
            kept = [each for each in other.execute_wrappers if not isinstance(each, _Guard)]
            other.execute_wrappers[:] = [_Guard(own, look_at), *kept]


class _Guard:
    """An execute wrapper. It calls `look_at` before the first statement."""

    def __init__(self, own: Any, look_at: Callable[[Any, Any], Destination]) -> None:
        self._own, self._blocks, self._look_at = own, own.atomic_blocks[-1:], look_at
        self._destination: Destination | None = None

    def __call__(
        self, execute: Callable[..., Any], sql: Any, parameters: Any, many: bool, context: Any
    ) -> Any:
        other = context["connection"]
        if any(block in self._own.atomic_blocks for block in self._blocks):
            if self._destination is None:
                self._destination = self._look_at(self._own, other)
            if writes(str(sql)) and not _is_of_a_cache(str(sql), other):
                raise InvalidRequest(
                    f"a read model writes only to the database of its table, and not to {other.alias!r}."
                    f" Pass DjangoTable(using={other.alias!r}), or write in `transaction.on_commit`"
                )
            if self._destination is Destination.STANDBY:
                context["cursor"].cursor.close()
                context["cursor"].cursor = self._own.create_cursor()
        return execute(sql, parameters, many, context)


def _is_of_a_cache(sql: str, connection: Any) -> bool:
    """A repeated write to a database cache does no more harm than one to any other cache."""
    return any(
        sql.startswith(f"{verb} {connection.ops.quote_name(cache['LOCATION'])}")
        for cache in settings.CACHES.values()
        if issubclass(import_string(cache["BACKEND"]), BaseDatabaseCache)
        for verb in ("INSERT INTO", "UPDATE", "DELETE FROM")
    )
