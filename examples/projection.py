"""A projection into SQLite: bank accounts, each event counted exactly once.

The balances and the consumer's position are updated in one transaction. On a cluster, run as many workers
as you like, and kill any of them: they share the accounts, and no event is counted twice.

    python projection.py                       # opens some accounts, and shows what is in them
    python projection.py --worker FILE NODE... # a worker, until it is killed
"""

import asyncio
import os
import signal
import sqlite3
import sys
import tempfile
import uuid
from pathlib import Path

from allsource import Client, Consumer, Event, NewEvent, Notice, SqliteTable
from allsource.worker import running

IS_WORKER = sys.argv[1:2] == ["--worker"]
ADDRESSES = sys.argv[3 if IS_WORKER else 1 :] or ["memory://"]
SECRET = os.environ.get("ALLSOURCE_SECRET", "change-me-clients-of-three-nodes")


def open_database(file: Path) -> sqlite3.Connection:
    database = sqlite3.connect(file, timeout=60)
    database.execute("PRAGMA journal_mode = wal")
    database.execute("CREATE TABLE IF NOT EXISTS accounts (id text PRIMARY KEY, balance integer NOT NULL)")
    return database


def projection(client: Client, database: sqlite3.Connection, group: str, prefix: str) -> Consumer:
    """The consumer that maintains the `accounts` table."""
    table, types = SqliteTable(database), ["Deposited", "Withdrawn"]

    @client.read_model(group, table=table, prefix=prefix, types=types, notices=True)
    async def project(event: Event, connection: sqlite3.Connection) -> None:
        if notice := Notice.of(event):
            if notice.operation == "delete":
                connection.execute("DELETE FROM accounts WHERE id = ?", [notice.stream])
        elif not event.erased:  # an erased event has no amount
            change = event.json()["cents"] * (1 if event.type == "Deposited" else -1)
            connection.execute(
                "INSERT INTO accounts VALUES (?, ?)"
                " ON CONFLICT (id) DO UPDATE SET balance = balance + excluded.balance",
                (event.stream, change),
            )

    return project


async def work(file: Path, prefix: str = "account-") -> None:
    async with Client(ADDRESSES, secret=SECRET) as client:
        worker = projection(client, open_database(file), "accounts", prefix)
        # Partitions are reassigned at once after a clean stop, and a few seconds after a kill.
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, worker.stop)
        await worker.run()


async def main(file: Path) -> None:
    bank = f"account-{uuid.uuid4()}"
    async with Client(ADDRESSES, secret=SECRET) as client:
        for number in range(5):
            deposits = [NewEvent.json("Deposited", {"cents": 100}) for _ in range(number + 1)]
            await client.append(f"{bank}-{number}", [*deposits, NewEvent.json("Withdrawn", {"cents": 50})])
        database = open_database(file)
        async with running(projection(client, database, bank, bank)):
            await client.group(bank).caught_up()
    for (balance,) in database.execute("SELECT balance FROM accounts ORDER BY id"):
        print(f"{balance / 100:.2f}")


if IS_WORKER:
    asyncio.run(work(Path(sys.argv[2])))
else:
    with tempfile.TemporaryDirectory() as directory:
        asyncio.run(main(Path(directory) / "bank.db"))
