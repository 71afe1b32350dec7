"""The tables of the outbox, and those of Django and SQLAlchemy, with several schemas on the search path."""

import os
import subprocess
import sys
from itertools import count

import pytest
import sqlalchemy

from allsource.outbox import add_tables
from tests.outbox.shop import Shop, types_of

_NUMBERS = count()
MIGRATE = """
import os, sys, django, psycopg
from django.conf import settings
from django.core.management import call_command
options = psycopg.conninfo.conninfo_to_dict(os.environ["DATABASE"])
database = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
settings.configure(
    INSTALLED_APPS=["allsource.django"],
    DATABASES={"default": database},
    ALLSOURCE={"ADDRESSES": ["127.0.0.1:1"], "SECRET": "unused by a migration"},
)
django.setup()
call_command("migrate", "allsource", "zero")
call_command("migrate")
"""


@pytest.fixture
def public(server):
    name = f"paths_{next(_NUMBERS)}"
    server.psql(f"CREATE DATABASE {name}")
    return Shop(server.dsn.replace("/postgres?", f"/{name}?"))


def tables(shop):
    return shop.sql(
        "SELECT schemaname, tablename FROM pg_tables WHERE tablename ~ '^allsource' ORDER BY 1, 2"
    )


async def test_a_new_first_schema_does_not_hide_the_outbox(public, client):
    public.append("order-1", "Placed")
    before = tables(public)
    public.sql("CREATE SCHEMA AUTHORIZATION postgres")
    restarted = Shop(public.url)
    restarted.append("order-1", "Paid")
    await restarted.drain(client)
    assert (await types_of(client, "order-1"), tables(public)) == (["Placed", "Paid"], before)


async def test_a_tenant_has_its_own_outbox_and_its_relay_reports_stranded_rows(public, client, caplog):
    public.append("order-1", "Stranded")
    public.sql("CREATE SCHEMA tenant")
    tenant = Shop(f"{public.url}&options=-csearch_path%3Dtenant,public")
    for is_old in (False, True):
        tenant.append("order-1", "Own")
        await tenant.drain(client)
        assert ("public.allsource_outbox" in caplog.text) == is_old
        public.sql("UPDATE allsource_outbox SET created_us = 0")
    assert (await types_of(client, "order-1"), public.rows()) == (["Own", "Own"], 1)


def create_all(shop):
    engine, metadata = (
        sqlalchemy.create_engine("postgresql+psycopg://", creator=shop.connect),
        sqlalchemy.MetaData(),
    )
    add_tables(metadata)
    metadata.create_all(engine)
    engine.dispose()


def migrate(shop):
    subprocess.run([sys.executable, "-c", MIGRATE], env={**os.environ, "DATABASE": shop.url}, check=True)


@pytest.mark.parametrize("create", [create_all, pytest.param(migrate, marks=pytest.mark.process)])
def test_migrations_do_not_create_the_tables_twice(public, create):
    create(public)
    public.sql("CREATE SCHEMA AUTHORIZATION postgres")
    create(public)
    assert [schema for schema, _ in tables(public)] == ["public"] * 3
