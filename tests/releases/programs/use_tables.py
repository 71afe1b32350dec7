"""An application written against release 0.5, with an outbox and a read model in its own database.

    use_tables.py begin URL SECRET ADDRESS      creates the tables with Django, and leaves work unfinished
    use_tables.py finish URL SECRET ADDRESS     finishes that work, and prints the outcome as JSON

Each amount is a power of two, so the total shows which events were counted, and how often.
"""

import asyncio
import json
import sys
import threading
import time
from contextlib import contextmanager, suppress
from datetime import UTC, datetime

import django
from django.conf import settings
from django.core.management import call_command
from sqlalchemy import MetaData, Table, create_engine, text

from allsource import Backoff, BlockingClient, Client, NewEvent, Rejected, SqlAlchemyTable, Timer
from allsource.outbox import HeldRows, Outbox, Relay

ACTION, URL, SECRET, ADDRESS = sys.argv[1:]
REMINDER = Timer("remind", datetime(3000, 1, 1, tzinfo=UTC), NewEvent.json("Due"))

engine = create_engine(URL.replace("postgresql:", "postgresql+psycopg:"))
table, outbox = SqlAlchemyTable(engine), Outbox()
client = BlockingClient(ADDRESS, secret=SECRET, timeout_s=60)


@client.consumer("totals", types=["Paid"], table=table, poison="park", retry=Backoff(attempts=1))
def totals(event, context):
    if ACTION == "begin" and event.stream == "order-parked":
        raise ValueError("not yet")
    with engine.begin() as connection:
        connection.execute(text("UPDATE totals SET amount = amount + :amount"), event.json())
        table.advance(connection, context)


def paid(amount):
    return NewEvent.json("Paid", {"amount": amount})


def migrate():
    url = engine.url
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": url.database}
    if engine.dialect.name == "postgresql":
        options = {**url.translate_connect_args(username="user"), **url.query}
        del options["database"]
        database |= {"ENGINE": "django.db.backends.postgresql", "OPTIONS": options}
    settings.configure(INSTALLED_APPS=["allsource.django"], DATABASES={"default": database})
    django.setup()
    call_command("migrate", verbosity=0)


def relay():
    async def once():
        async with Client(ADDRESS, secret=SECRET, timeout_s=60) as own:
            with suppress(Rejected):  # for the held row. The outcome shows the others
                await Relay(own, URL, once=True).run()

    asyncio.run(once())


@contextmanager
def consuming():
    thread = threading.Thread(target=totals.run)
    thread.start()
    try:
        yield
    finally:
        totals.stop()
        thread.join()


def catch_up(*, parked):
    deadline = time.monotonic() + 120
    while (state := client.group("totals").state()).lag or state.parked != parked:
        assert time.monotonic() < deadline, state
        time.sleep(0.05)


def begin():
    migrate()
    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE totals AS SELECT 0 AS amount"))
        outbox.append(connection, "order-counted", [paid(1), paid(2)])
        outbox.append(connection, "order-parked", paid(4))
        outbox.append(connection, "order-held", paid(8), expected_version=5)
        outbox.append(connection, "order-held", paid(16))
        outbox.append(connection, "order-stored", [], timers=[REMINDER])
        rows = Table("allsource_outbox", MetaData(), autoload_with=connection)
        stored = connection.execute(rows.select().where(rows.c.stream == "order-stored")).one()
    relay()
    client.append("order-stored", [], cancel_timers=["remind"])
    with consuming():
        client.group("totals").wait_for(client.append("order-counted", paid(32)), timeout_s=120)
        catch_up(parked=1)
    client.append("order-counted", paid(64))
    with engine.begin() as connection:
        connection.execute(rows.insert(), stored._asdict())  # as if the relay had died before deleting it
        outbox.append(connection, "order-ready", paid(128), 0, labels=["customer:1"], timers=[REMINDER])


def finish():
    migrate()
    with engine.begin() as connection:
        outbox.append(connection, "order-ready", paid(256), 1)
    relay()
    held = asyncio.run(HeldRows(URL).retry_all(force=True))
    relay()
    with consuming():
        client.group("totals").replay()
        catch_up(parked=0)
    with engine.begin() as connection:
        total, left = connection.execute(
            text("SELECT amount, (SELECT count(*) FROM allsource_outbox) FROM totals")
        ).one()
    streams = [info.stream for info in client.list_streams(prefix="order-")]
    outcome = {
        "total": total,
        "rows": left,
        "held": [[row.stream, row.error_code, row.waiting] for row in held],
        "amounts": {name: [one.json()["amount"] for one in client.stream(name)] for name in streams},
        "labelled": [event.stream for event in client.find(["customer:1"])],
        "timers": {name: len(client.timers(name)) for name in ("order-stored", "order-ready")},
    }
    print(json.dumps(outcome))


with client:
    {"begin": begin, "finish": finish}[ACTION]()
