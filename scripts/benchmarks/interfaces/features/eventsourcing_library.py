"""The `eventsourcing` library on an embedded store, and on its own SQLite module."""

import asyncio
from typing import Any

from eventsourcing.application import Application
from eventsourcing.domain import Aggregate, event

from scripts.benchmarks.interfaces.meter import Cost, meter
from scripts.benchmarks.interfaces.rows import CALLS, expect, row
from scripts.benchmarks.interfaces.setup import Setup

OURS, SQLITE = "allsource.eventsourcing", "eventsourcing.sqlite"


class Account(Aggregate):
    @event("Booked")
    def book(self, value: dict[str, Any]) -> None:
        self.note = value["note"]


@row("plain.eventsourcing_command", "", CALLS, "call", module=SQLITE, log=False)
@row("plain.eventsourcing_log", "", CALLS, module=SQLITE, log=True)
@row("eventsourcing.command", "plain.eventsourcing_command", CALLS, "call", module=OURS, log=False)
@row("eventsourcing.log", "plain.eventsourcing_log", CALLS, module=OURS, log=True)
async def application(setup: Setup, n: int, module: str, log: bool) -> Cost:
    """Gets, changes and saves each aggregate eight times, or reads the notifications in pages of 100."""
    samples, url = setup.samples(n), (await setup.empty("rocksdb")).address

    def measure() -> Cost:
        app = Application(
            {"PERSISTENCE_MODULE": module, "SQLITE_DBNAME": str(setup.new_path()), "ALLSOURCE_URL": url}
        )
        account, seen = None, 0
        with meter(n) as saving:
            for number, sample in enumerate(samples):
                account = app.repository.get(account.id) if number % 8 else Account()
                account.book(sample.value)
                app.save(account)
        with meter(n) as reading:
            for start in range(1, n + 1, 100):
                seen += len(app.recorder.select_notifications(start, min(100, n + 1 - start)))
        app.close()
        expect(seen, n)
        return reading if log else saving

    return await asyncio.to_thread(measure)
