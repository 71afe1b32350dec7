"""Starts the cluster of `teams`."""

from contextlib import asynccontextmanager

import pytest
import structlog

from allsource import NewEvent
from allsource.cli.deletion import receipt as command
from tests.cli.deletion.teams import CRMS, LABELS, SHOPS, USERS, Teams, timer


@pytest.fixture
def opened(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("allsource.cli.loop._until_signal", lambda main, received: main)  # in a thread
    monkeypatch.setattr(command, "POLL_S", 0.05)
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())

    @asynccontextmanager
    async def opened(size=1, **users):
        teams = Teams(tmp_path, capsys, size, USERS | users)
        try:
            await teams.start()
            await teams.settled()
            async with teams.client() as client:
                for stream, data in (("shop-1", SHOPS), ("{shop-7}/cart", SHOPS), ("crm-1", CRMS)):
                    await client.append(stream, NewEvent.json("T", data), labels=LABELS, timers=timer(data))
            yield teams
        finally:
            await teams.stop()

    return opened
