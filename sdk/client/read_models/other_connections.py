"""What a read model's handler may do on another connection than that of its transaction.

It must not write there, because that would commit apart from the positions. It may read, but the result
must not lack the effects of earlier events. So it matters where the connection leads:

* Another database has none of those effects, and needs no precaution.
* The table's database shows them after their commit, so the event gets a transaction of its own.
* A standby of that database lags, so the table's transaction runs the statements in its place.
"""

import re
from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import Any

Ask = Callable[[str], Sequence[Any]]
"""Runs a query on a connection, and returns its first row."""

_IDENTITY = {
    "postgresql": """
SELECT system_identifier || ' ' || current_database(), CAST(current_schemas(false) AS text),
pg_is_in_recovery() FROM pg_control_system()""",
    "sqlite": "SELECT file, '', 0 FROM pragma_database_list WHERE name = 'main'",
}
"""The database, its search path, and whether it is a standby."""
_NOT_CODE = re.compile(r"'[^']*'|\"[^\"]*\"|--[^\n]*|/\*.*?\*/", re.S)
_WRITES = re.compile(
    r"(^|;)\s*(INSERT|UPDATE|DELETE|MERGE|REPLACE|TRUNCATE|CREATE|ALTER|DROP|CALL)\b"
    r"|[()]\s*(INSERT\s+(OR\s+\w+\s+)?INTO|UPDATE\s|DELETE\s+FROM|MERGE\s+INTO)",
    re.I,
)
"""At the beginning of a statement, or in or after a `WITH`."""


class Destination(Enum):
    """Where a connection leads, compared with the table's."""

    OTHER_DATABASE = auto()
    OTHER_SCHEMAS = auto()
    """The table's database or its standby, with another search path."""
    SAME_TABLES = auto()
    STANDBY = auto()


def destination_of(dialect: str, own: Ask, other: Ask) -> Destination:
    """Compare two connections of one dialect. A standby has the identifier of its primary."""
    own_database, own_path, _ = own(_IDENTITY[dialect])
    database, path, is_standby = other(_IDENTITY[dialect])
    if database != own_database:
        return Destination.OTHER_DATABASE
    if path != own_path:
        return Destination.OTHER_SCHEMAS
    return Destination.STANDBY if is_standby else Destination.SAME_TABLES


def writes(sql: str) -> bool:
    """Whether a statement changes rows or tables. It cannot see into a function that a query calls."""
    return _WRITES.search(_NOT_CODE.sub(" ", sql)) is not None
