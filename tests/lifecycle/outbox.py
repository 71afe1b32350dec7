"""An application's outbox in a lifecycle run. It outlives the clusters, as its database would."""

import sqlite3
from contextlib import closing, suppress
from typing import Any
from unittest.mock import patch

from allsource.client import AppendResult, NewEvent, Rejected
from allsource.outbox import Outbox, Relay, term
from allsource.outbox.table import OutboxTable
from tests.lifecycle.labels import labels_for
from tests.lifecycle.world import World, require


class Killed(Exception):
    """Ends a relay that has stored rows, before it deletes them."""


def url_of(world: World) -> str:
    return f"sqlite:///{world.directory}/shop.db"


def commit(world: World, appends: list[tuple[str, NewEvent]], rolled_back: tuple[str, NewEvent]) -> None:
    with closing(sqlite3.connect(world.directory / "shop.db")) as database:
        outbox = Outbox()
        outbox.create(database)
        outbox.append(database, *rolled_back)
        database.rollback()
        for stream, event in appends:
            outbox.append(database, stream, event, labels=labels_for(event.id))
        database.commit()


async def relay(world: World, *, is_killed: bool, is_replaced: bool = True) -> dict[str, AppendResult]:
    """Run a relay until it has nothing to send, and return the result of each stream's append."""
    results: dict[str, AppendResult] = {}
    send = term.send_append

    async def watched(client: Any, request: Any, _: float) -> None:
        stream = request.parts[0].stream
        require(stream not in results, f"the stored row of {stream} is sent again")
        results[stream] = await send(client, request, 60)

    with patch.object(term, "send_append", watched):
        if is_killed:
            with patch.object(OutboxTable, "delete", side_effect=Killed), suppress(Killed):
                await _run_once(world)
        if is_replaced:
            await _run_once(world)
    return results


async def _run_once(world: World) -> None:
    try:
        await Relay(world.client, url_of(world), once=True).run()
    except Rejected as error:  # the step checks the held rows
        if error.details.get("reason") != "held":
            raise


def release(world: World) -> None:
    """The manual's step for an outbox that gets another store."""
    with closing(sqlite3.connect(world.directory / "shop.db")) as database, database:
        Outbox().create(database)
        database.execute("DELETE FROM allsource_outbox_relay")


def rows(world: World) -> list[str]:
    """The stream of each row."""
    with closing(sqlite3.connect(world.directory / "shop.db")) as database:
        return [stream for (stream,) in database.execute("SELECT stream FROM allsource_outbox")]


def require_empty(world: World) -> None:
    left = rows(world)
    require(not left, f"the outbox still has rows of {left}")
