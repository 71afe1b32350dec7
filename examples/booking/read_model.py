"""The read model: SQLite tables with foreign keys, which an ordered consumer group keeps up to date."""

import sqlite3
from pathlib import Path

from events import (
    BookingEvent,
    BookingExpired,
    BookingPaid,
    CustomerRegistered,
    Erased,
    NoteAdded,
    SeatReserved,
    ShowScheduled,
    id_in,
    types,
)

from allsource import Client, Consumer, Notice, SqliteTable
from allsource.typed import Recorded

SCHEMA = """
PRAGMA journal_mode = wal;
PRAGMA foreign_keys = on;
PRAGMA secure_delete = on;
CREATE TABLE IF NOT EXISTS customers (id text PRIMARY KEY, email text, name text);
CREATE TABLE IF NOT EXISTS shows (id text PRIMARY KEY, title text NOT NULL, seats integer NOT NULL);
CREATE TABLE IF NOT EXISTS notes (
    id text PRIMARY KEY, customer text NOT NULL REFERENCES customers, text text NOT NULL
);
CREATE TABLE IF NOT EXISTS bookings (
    id text PRIMARY KEY,
    show text NOT NULL REFERENCES shows,
    seat integer NOT NULL,
    customer text NOT NULL REFERENCES customers,
    status text NOT NULL
);
"""


def open_database(file: Path) -> sqlite3.Connection:
    database = sqlite3.connect(file, timeout=60)
    database.executescript(SCHEMA)
    return database


def projection(client: Client, database: sqlite3.Connection) -> Consumer:
    """Every process of the service runs it on the same file. One works, and the others stand by."""
    table = SqliteTable(database)
    prefixes = ["customer-", "show-", "booking-", "note-"]

    @client.read_model(
        "booking", table=table, prefix=prefixes, types=types.event_types(), ordered=True, notices=True
    )
    @types.handler
    async def project(recorded: Recorded[BookingEvent | Notice], connection: sqlite3.Connection) -> None:
        value, event = recorded
        apply(connection, id_in(value.stream if isinstance(value, Notice) else event.stream), value)

    return project


def apply(database: sqlite3.Connection, id: str, event: BookingEvent | Notice) -> None:
    match event:
        case CustomerRegistered(email, name):
            database.execute("INSERT INTO customers VALUES (?, ?, ?)", (id, email, name))
        case Erased("CustomerRegistered"):  # in a replay: bookings still refer to the customer
            database.execute("INSERT INTO customers (id) VALUES (?)", (id,))
        case ShowScheduled(title, seats):
            database.execute("INSERT INTO shows VALUES (?, ?, ?)", (id, title, seats))
        case SeatReserved(show, seat, customer):
            database.execute(
                "INSERT INTO bookings VALUES (?, ?, ?, ?, 'reserved')", (id, show, seat, customer)
            )
        case BookingPaid():
            database.execute("UPDATE bookings SET status = 'paid' WHERE id = ?", (id,))
        case BookingExpired():
            database.execute("UPDATE bookings SET status = 'expired' WHERE id = ?", (id,))
        case NoteAdded(customer, text):
            database.execute("INSERT INTO notes VALUES (?, ?, ?)", (id, customer, text))
        case Notice(operation="erase"):
            database.execute("UPDATE customers SET email = NULL, name = NULL WHERE id = ?", (id,))
            database.execute("DELETE FROM notes WHERE id = ?", (id,))


def clear(database: sqlite3.Connection) -> None:
    """Delete all rows, for `Consumer.rebuild`."""
    for name in ("bookings", "notes", "shows", "customers"):
        database.execute(f"DELETE FROM {name}")
