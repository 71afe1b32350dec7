"""Alembic's autogenerate leaves allsource's tables alone, and can create them."""

import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path
from textwrap import dedent
from typing import Any

import alembic
import pytest
import sqlalchemy as sa
from alembic.autogenerate import compare_metadata, produce_migrations, render_python_code
from alembic.migration import MigrationContext
from alembic.operations import Operations

from allsource.alembic_plugin import OF_A_STORE
from allsource.client import BlockingClient, Client, NewEvent, SqlAlchemyTable
from allsource.outbox import add_tables, include_name
from tests.outbox.shop import Shop, types_of
from tests.storage.postgres_server import PostgresServer

ROOT = Path(__file__).parents[2]
AUTOGENERATE = """
import sys, sqlalchemy as sa
{imports}
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext
url = sys.argv[1].replace("postgresql:", "postgresql+psycopg:")
with sa.create_engine(url, poolclass=sa.NullPool).connect() as connection:
    context = MigrationContext.configure(connection, opts=dict(include_schemas=True))
    print(*[f"{{action}}:{{each}}" for action, each in compare_metadata(context, sa.MetaData())])
"""
IMPORTS = [
    "import alembic.command, allsource",
    "import allsource, alembic.command, allsource.alembic_plugin",
]
"""In `env.py`, under the command `alembic` and in an application that has imported allsource before."""
if hasattr(alembic, "plugins"):
    IMPORTS.insert(0, "")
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


def proposed(url: str, directory: Path, imports: str = IMPORTS[0]) -> list[str]:
    """What autogenerate proposes for empty metadata. Without `imports`, it has only our entry points."""
    if not imports:
        points = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["entry-points"]
        lines = [f"{name} = {module}" for name, module in points["alembic.plugins"].items()]
        (info := directory / "allsource-0.dist-info").mkdir()
        (info / "entry_points.txt").write_text("\n".join(["[alembic.plugins]", *lines]))
    command = [sys.executable, "-W", "error", "-c", AUTOGENERATE.format(imports=imports), url]
    return subprocess.check_output(command, cwd=directory, text=True).split()


@pytest.mark.process
@pytest.mark.parametrize("imports", IMPORTS)
async def test_autogenerate_keeps_the_tables_by_default(sqlite: Shop, tmp_path: Path, imports: str) -> None:
    engine = sa.create_engine(sqlite.url)
    await SqlAlchemyTable(engine).claim("totals", 0, 1)
    sqlite.sql("CREATE TABLE events (id integer)")
    assert proposed(sqlite.url, tmp_path, imports) == ["remove_table:events"]
    (metadata := sa.MetaData()).reflect(engine)
    metadata.drop_all(engine)
    assert sa.inspect(engine).get_table_names() == []
    engine.dispose()


@pytest.mark.process
def test_autogenerate_keeps_a_store_in_any_schema(server: PostgresServer, tmp_path: Path) -> None:
    server.psql("CREATE DATABASE with_store")
    shop = Shop(server.dsn.replace("/postgres?", "/with_store?"))
    with BlockingClient(f"{shop.url}&schema=history", timeout_s=60) as client:
        client.append("order-1", NewEvent.json("Placed"), labels=["customer:1"])
    shop.sql("CREATE TABLE events (id integer); CREATE TABLE history.unused (id integer)")
    assert sorted(proposed(shop.url, tmp_path)) == ["remove_table:events", "remove_table:history.unused"]


@pytest.mark.completeness
def test_every_table_of_a_store_is_known() -> None:
    scripts = "".join(each.read_text() for each in (ROOT / "storage/postgres").rglob("*.sql"))
    assert {"allsource_migrations", *re.findall(r"CREATE TABLE (\w+)", scripts)} == OF_A_STORE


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
