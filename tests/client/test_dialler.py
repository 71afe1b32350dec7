"""How the dialler, which keeps connections open, releases them."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from allsource.client.connection import NodeConnection
from allsource.client.dialler import Dialler
from allsource.cluster.protocol.handshake import DiallerConfig
from allsource.cluster.sockets import dialling
from tests.client.fake_node import SECRET
from tests.waiting import until


class NullListener:
    """A listener that ignores all notifications."""


async def test_closing_does_not_wait_for_a_connection_whose_dial_was_cancelled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """uvloop does not report the loss of a connection whose dial is cancelled just as it connects."""
    made: list[NodeConnection] = []

    async def connect(_loop: Any, make: Callable[[], NodeConnection], *_: Any) -> None:
        connection = make()
        made.append(connection)
        await asyncio.Event().wait()

    monkeypatch.setattr(dialling, "connect", connect)
    dialler = Dialler(DiallerConfig.client(SECRET), NullListener(), lambda: None)  # type: ignore[arg-type]
    dialler.dial([("127.0.0.1", 1)])
    await until(lambda: made)
    async with asyncio.timeout(30):
        await dialler.close()
    assert made[0].closing
    assert dialler.failures == {}
