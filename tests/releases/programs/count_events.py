"""A worker that inserts each event's number into a SQLite file: `STYLE ADDRESS SECRET FILE`. The style
`forgetting` is a read model that removes the numbers of erased streams, which are named `s-NUMBER`."""

import asyncio
import signal
import sqlite3
import sys

from allsource import Client, SqliteTable


async def main(style, address, secret, file):
    database = sqlite3.connect(file, timeout=60)
    table = SqliteTable(database)

    async def insert(event, connection):
        connection.execute("INSERT INTO applied VALUES (?, ?)", [event.json(), style])

    async def transact(event, context):
        with database:
            table.advance(context)
            await insert(event, database)

    async def forget(notice, connection):
        connection.execute("DELETE FROM applied WHERE number = ?", [int(notice.stream[2:])])

    async with Client(address, secret=secret, timeout_s=60) as client:
        if style == "forgetting":
            member = client.read_model("g", table=table, on_erased=forget)(insert)
        else:
            member = getattr(client, style)("g", table=table)(transact if style == "consumer" else insert)
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, member.stop)
        await member.run()


asyncio.run(main(*sys.argv[1:]))
