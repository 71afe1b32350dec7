"""The same accounts in PostgreSQL: each event counted exactly once, by as many workers as you like.

pip install asyncpg
DATABASE=postgresql://user:password@localhost/shop python projection_postgres.py
"""

import asyncio
import os
import sys
import uuid

import asyncpg

from allsource import Client, Event, NewEvent, PostgresTable

NODES = sys.argv[1:] or ["127.0.0.1:7101", "127.0.0.1:7102", "127.0.0.1:7103"]
SECRET = os.environ.get("ALLSOURCE_SECRET", "change-me-clients-of-three-nodes")

COUNT = """
INSERT INTO accounts VALUES ($1, $2)
ON CONFLICT (id) DO UPDATE SET balance = accounts.balance + excluded.balance"""


async def main() -> None:
    bank = f"account-{uuid.uuid4()}"
    async with Client(NODES, secret=SECRET) as client, asyncpg.create_pool(os.environ["DATABASE"]) as pool:
        await pool.execute(
            "SELECT pg_advisory_xact_lock(hashtext('accounts'));"  # workers that start together would race
            "CREATE TABLE IF NOT EXISTS accounts (id text PRIMARY KEY, balance bigint NOT NULL)"
        )
        table = await PostgresTable(pool).open()

        @client.read_model(bank, table=table, prefix=bank, types=["Deposited"])
        async def project(event: Event, connection: asyncpg.Connection) -> None:
            if not event.erased:  # an erased event has no amount
                await connection.execute(COUNT, event.stream, event.json()["cents"])

        working = asyncio.create_task(project.run())
        for number in range(3):
            deposits = [NewEvent.json("Deposited", {"cents": 100}) for _ in range(number + 1)]
            await client.append(f"{bank}-{number}", deposits)
        accounts = "SELECT balance FROM accounts WHERE starts_with(id, $1) ORDER BY id"
        while sum(balance for (balance,) in await pool.fetch(accounts, bank)) != 600:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        project.stop()
        await working
        for (balance,) in await pool.fetch(accounts, bank):
            print(f"{balance / 100:.2f}")


asyncio.run(main())
