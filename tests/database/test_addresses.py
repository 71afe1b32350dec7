"""What a client makes of an address, and of the schema that it finds there."""

import pytest
from pydantic import PostgresDsn
from sqlalchemy import make_url

from allsource import (
    Client,
    ConnectionRefused,
    InvalidRequest,
    PostgresEventStreamRepository,
    PsycopgTable,
    SqlAlchemyTable,
    open_repository,
)
from allsource.client.arguments import database_of
from allsource.database.store import Store
from allsource.outbox import databases
from allsource.storage.model.errors import StorageFault
from allsource.storage.postgres.target import node_target, with_schema
from tests.support.postgres import sql

URL = "postgresql://ada:hunter2@127.0.0.1/shop"


@pytest.mark.parametrize("kind", [PostgresDsn, make_url])
def test_a_url_object_is_an_address(kind):
    assert (
        database_of(kind(URL)) == database_of([kind(URL)]) == open_repository(kind(URL)).target.dsn == URL
    )
    assert databases.database_of(kind(URL)).location == databases.database_of(URL).location


@pytest.mark.parametrize("opener", [Client, open_repository, PsycopgTable, SqlAlchemyTable])
@pytest.mark.parametrize(
    "address",
    [
        URL.encode(),
        [URL.encode()],
        {"HOST": "db", "PASSWORD": "hunter2"},
        "a-scheme-that-messages-cut-short+driver://a-long-user-name:hunter2@db",
        "jdbc:postgresql://db?password=hunter2",
        "postgresql:/a:hunter2@db/shop",
        "postgresql://a:12/hunter2@db/shop",
        make_url("mysql://a:hunter2@db"),
    ],
)
def test_no_error_shows_a_password(opener, address):
    with pytest.raises((InvalidRequest, StorageFault)) as caught:
        opener(address)
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    "address",
    [
        f"{URL}?options=-csearch_path%3Dnorth,public",
        f"{URL}?options=--search-path%3Dnorth%20-cjit%3Doff",
        f"{URL}?SEARCH_PATH=$user,north",
        r"host=db options='-c search_path=$user,\\ north'",
    ],
)
def test_a_search_path_that_seems_to_select_a_store_is_refused(address):
    for opener in (Client, open_repository, lambda url: node_target(url, "n1")):
        with pytest.raises((InvalidRequest, StorageFault), match="schema=NAME"):
            opener(address)
    assert PostgresEventStreamRepository(address, schema="allsource").target.schema == "allsource"
    assert Store(with_schema(address, "north")).target.schema == "north"


@pytest.mark.parametrize(
    "path", ["public", '"$user",%20public', "public,extensions", "pg_catalog,public", "allsource", ""]
)
def test_a_search_path_that_names_no_tenant_is_accepted(path):
    assert Store(f"{URL}?search_path={path}").target.schema == "allsource"


@pytest.mark.parametrize("emptied", ["store", "store, allsource_migrations"])
async def test_a_schema_only_copy_is_named(postgres_url, emptied):
    async with Store(postgres_url):
        sql(postgres_url, f"TRUNCATE {emptied}")
    with pytest.raises(ConnectionRefused, match="schema-only"):
        await Client(postgres_url, timeout_s=60).open()


@pytest.mark.parametrize(("given", "used"), [("remote_apply", "remote_apply"), ("off", "on")])
async def test_synchronous_commit_is_never_lowered(postgres_url, given, used):
    async with Store(f"{postgres_url}&synchronous_commit={given}") as store:
        assert (await store.fetch("SHOW synchronous_commit"))[0][0] == used
