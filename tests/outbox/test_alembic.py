"""Alembic's autogenerate leaves allsource's tables alone, and can create them."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from textwrap import dedent
from typing import Any

import pytest
import sqlalchemy as sa
from alembic.autogenerate import compare_metadata, produce_migrations, render_python_code
from alembic.migration import MigrationContext
from alembic.operations import Operations

from allsource.client import Client, SqlAlchemyTable
from allsource.outbox import add_tables, include_name
from tests.outbox.shop import Shop, types_of

CONVENTION = {"pk": "pk_%(table_name)s", "ix": "ix_%(constraint_name)s", "ck": "ck_%(constraint_name)s"}


@pytest.fixture
def engine(shop: Shop) -> Iterator[sa.Engine]:
    made = sa.create_engine(shop.url.replace("postgresql:", "postgresql+psycopg:"))
    yield made
    made.dispose()


def changes(engine: sa.Engine, metadata: sa.MetaData, **options: Any) -> list[Any]:
    with engine.connect() as connection:
        context = MigrationContext.configure(connection, opts={"compare_server_default": True, **options})
        return compare_metadata(context, metadata)


async def test_nothing_is_proposed_for_existing_tables(shop: Shop, engine: sa.Engine) -> None:
    await SqlAlchemyTable(engine).claim("totals", 0, 1)
    for metadata in (sa.MetaData(), sa.MetaData(schema="other", naming_convention=CONVENTION)):
        add_tables(metadata)
        add_tables(metadata)
        assert changes(engine, metadata) == []
    shop.sql("CREATE TABLE unused (id integer)")
    ((action, table),) = changes(engine, sa.MetaData(), include_name=include_name)
    assert (action, table.name) == ("remove_table", "unused")


async def test_a_generated_migration_creates_tables_that_work(
    shop: Shop, engine: sa.Engine, client: Client
) -> None:
    shop.sql("DROP TABLE allsource_outbox")
    shop.sql("DROP TABLE allsource_outbox_relay")
    metadata = sa.MetaData(naming_convention=CONVENTION)
    add_tables(metadata)
    with engine.begin() as connection:
        context = MigrationContext.configure(connection, opts={"target_metadata": metadata})
        code = render_python_code(produce_migrations(context, metadata).upgrade_ops)
        exec(dedent(f"    {code}"), {"sa": sa, "op": Operations(context)})
    assert changes(engine, metadata) == []

    for kind in ("Placed", "Paid"):
        shop.append("order-1", kind)
        await shop.drain(client)
    assert await types_of(client, "order-1") == ["Placed", "Paid"]
    shop.append("order-1", "Sent")
    assert shop.sql("SELECT id FROM allsource_outbox") == [(3,)]  # an operator's commands name a row by it
    table = SqlAlchemyTable(engine)
    await table.claim("totals", 0, 1)
    await table.begin("totals", 0, 1, 7)
    assert await table.claim("totals", 0, 2) == 7


@pytest.mark.process
def test_the_outbox_does_not_need_sqlalchemy() -> None:
    code = "import sys, allsource.outbox; sys.exit('sqlalchemy' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)
