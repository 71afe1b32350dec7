"""allsource's tables for SQLAlchemy and Alembic.

The definitions equal those of `schema.py` and of the read models' `tables.py`, as Alembic compares them.
"""

from collections.abc import Mapping
from typing import Any

from allsource.client.read_models.tables import TABLE as MARKS
from allsource.storage.postgres.target import SCHEMA

_OUTBOX, _RELAY = "allsource_outbox", "allsource_outbox_relay"


def add_tables(metadata: Any) -> None:
    """Add the tables of the outbox and of read models to SQLAlchemy's `MetaData`, unless it has them.

    `create_all` and Alembic's autogenerate then create them if they are missing, and otherwise leave them
    alone. They are in the connection's default schema, whichever schema the metadata has.
    """
    import sqlalchemy as sa

    if not sa.event.contains(sa.Table, "column_reflect", _reflect_rowid):
        sa.event.listen(sa.Table, "column_reflect", _reflect_rowid)
    fixed = sa.schema.conv  # a name to which no naming convention applies

    def table(name: str, *items: Any, **options: Any) -> None:
        if name not in metadata.tables:
            sa.Table(name, metadata, *items, schema=sa.BLANK_SCHEMA, **options)

    def required(name: str, kind: Any, default: str | None = None) -> Any:
        return sa.Column(name, kind, nullable=False, server_default=default and sa.text(default))

    is_ready = sa.text("state = 0")
    table(
        _OUTBOX,
        sa.Column("id", sa.BigInteger().with_variant(sa.Integer, "sqlite"), sa.Identity()),
        required("stream", sa.Text),
        required("format", sa.Integer),
        required("content", sa.LargeBinary),
        required("receipt", sa.BigInteger),
        required("created_us", sa.BigInteger),
        sa.Column("snapshot", sa.Text),
        required("state", sa.Integer, "0"),
        required("forced", sa.Integer, "0"),
        sa.Column("error_code", sa.Text),
        sa.Column("error", sa.Text),
        sa.PrimaryKeyConstraint("id", name=fixed(f"{_OUTBOX}_pkey")),
        sa.Index(fixed(f"{_OUTBOX}_ready"), "id", postgresql_where=is_ready, sqlite_where=is_ready),
        sa.Index(fixed(f"{_OUTBOX}_stream"), "stream", "state"),
        sqlite_autoincrement=True,
    )
    table(
        _RELAY,
        sa.Column("id", sa.Integer, autoincrement=False),
        required("outbox", sa.Text),
        required("holder", sa.Text),
        required("expires_ms", sa.BigInteger),
        sa.PrimaryKeyConstraint("id", name=fixed(f"{_RELAY}_pkey")),
        sa.CheckConstraint("id = 1", name=fixed(f"{_RELAY}_id_check")),
    )
    table(
        MARKS,
        required("name", sa.Text),
        required("partition", sa.Integer),
        required("position", sa.BigInteger),
        required("generation", sa.BigInteger),
        sa.Column("lineage", sa.Text),
        sa.PrimaryKeyConstraint("name", "partition", name=fixed(f"{MARKS}_pkey")),
    )


def _reflect_rowid(inspector: Any, table: Any, column: dict[str, Any]) -> None:
    """SQLite's INTEGER PRIMARY KEY is never NULL and numbers itself, but SQLAlchemy reflects neither. A
    column cannot differ by dialect in these respects, so Alembic would propose to alter it."""
    if inspector.dialect.name == "sqlite" and table.name in (_OUTBOX, _RELAY) and column["name"] == "id":
        column["nullable"] = False
        if table.name == _OUTBOX:
            column["identity"] = {}


def include_name(name: str | None, type_: str, parent_names: Mapping[Any, str | None]) -> bool:
    """Hide the tables of the outbox and of read models, and the schema `allsource`, from Alembic's
    autogenerate: pass this function as `include_name` to `context.configure` in `env.py`. Use either this
    or `add_tables`, not both."""
    if type_ == "schema":
        return name != SCHEMA
    return type_ != "table" or name not in (_OUTBOX, _RELAY, MARKS)
