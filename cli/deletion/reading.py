"""Reads a receipt, also during a failover."""

import asyncio
import time

from allsource.cli.output import note
from allsource.client import Client, ErasureReceipt
from allsource.client.client import read_receipt
from allsource.cluster.protocol.requests import ReadReceipt
from allsource.storage.model.errors import Overloaded, Unavailable

RETRY_S = 0.25
SILENCE_S = 15.0
"""How long the store may fail to give the receipt."""


async def read_patiently(client: Client, request: ReadReceipt) -> ErasureReceipt:
    """A failover must not end the wait."""
    deadline, is_reported = time.monotonic() + SILENCE_S, False
    while True:
        try:
            return await read_receipt(client, request)
        except (Unavailable, Overloaded) as error:
            if time.monotonic() > deadline:
                raise
            if not is_reported:
                note(f"waiting for the store: {error.message}")
            is_reported = True
            await asyncio.sleep(RETRY_S)
