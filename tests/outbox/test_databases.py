"""The relay keeps its promises with the less usual settings of its databases."""

import os
from contextlib import closing
from datetime import timedelta
from pathlib import Path

import pytest

from allsource.client import NewEvent, Timer
from allsource.outbox import HeldRows, Relay
from tests.outbox.shop import OUTBOX, Shop, types_of
from tests.waiting import until


async def test_rows_are_deleted_durably_if_the_database_commits_asynchronously(postgres, client):
    postgres.url += "%20-csynchronous_commit%3Doff"
    postgres.sql("CREATE TABLE seen (setting text)")
    postgres.sql(
        "CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS"
        " $$ BEGIN INSERT INTO seen VALUES (current_setting('synchronous_commit')); RETURN NULL; END $$"
    )
    postgres.sql(
        "CREATE TRIGGER note AFTER DELETE ON allsource_outbox FOR EACH ROW EXECUTE FUNCTION note()"
    )
    postgres.append("order-1", "Placed")
    await postgres.drain(client)
    assert postgres.sql("SELECT setting, current_setting('synchronous_commit') FROM seen") == [
        ("local", "off")
    ]


async def test_a_row_is_held_with_an_error_that_the_database_cannot_encode(server, node, client):
    server.psql("CREATE DATABASE latin ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0")
    shop = Shop(server.dsn.replace("/postgres?", "/latin?"))
    assert shop.sql("SHOW server_encoding") == [("LATIN1",)]
    await client.append("order-1", [], timers=[Timer("期限", timedelta(), NewEvent.json("Due"))])
    node.advance(timedelta())
    shop.append("order-1", "Paid", cancel_timers=["期限"])
    shop.append("order-2", "Placed")
    await shop.drain(client)
    assert await types_of(client, "order-2") == ["Placed"]
    assert [row.error_code for row in await HeldRows(shop.url).list()] == ["timer_fired"]


async def test_a_sqlite_file_keeps_no_relayed_data(sqlite, client):
    with closing(sqlite.connect()) as connection:
        connection.execute("PRAGMA secure_delete = OFF")
        for number in range(300):
            OUTBOX.append(connection, f"user-{number}", NewEvent.json("Joined", f"ada{number}@example.com"))
        connection.commit()
    await sqlite.drain(client)
    assert b"@example.com" not in file_of(sqlite).read_bytes()


async def test_a_sqlite_log_keeps_no_relayed_data(sqlite, client):
    with closing(sqlite.connect()) as connection:  # the last connection to close would remove the log
        connection.execute("PRAGMA journal_mode = WAL")
        OUTBOX.append(connection, "user-1", NewEvent.json("Joined", "ada@example.com"))
        connection.commit()
        await Relay(client, sqlite.url, once=True).run()
        assert b"@example.com" not in file_of(sqlite).with_suffix(".db-wal").read_bytes()


@pytest.mark.parametrize("keeps_running", [False, True])
async def test_postgresql_files_keep_no_relayed_data(postgres, server, client, keeps_running, monkeypatch):
    monkeypatch.setattr("allsource.outbox.relay._VACUUM_INTERVAL_S", 0.05)
    postgres.append("user-1", NewEvent.json("Joined", "ada@example.com"))

    def file_bytes():
        with closing(postgres.connect()) as connection:
            return connection.execute("SELECT pg_relation_size('allsource_outbox')").fetchone()[0]

    assert file_bytes() > 0
    if keeps_running:
        async with postgres.relaying(client):
            await until(lambda: file_bytes() == 0)
    else:
        await Relay(client, postgres.url, once=True).run()
    assert file_bytes() == 0


def file_of(shop):
    return Path(shop.url.removeprefix("sqlite:///"))


async def test_a_relay_follows_a_sqlite_file_that_is_replaced(sqlite, client, tmp_path):
    other = Shop(f"sqlite:///{tmp_path}/other.db")
    other.append("order-1", "Placed")
    async with sqlite.relaying(client) as relay:
        await until(lambda: relay.is_active)
        os.replace(file_of(other), file_of(sqlite))
    assert await types_of(client, "order-1") == ["Placed"]
