"""`Idempotency-Key`: the identity that makes a second copy of a request harmless.

Proxies and HTTP libraries resend requests unasked, perhaps to another node. The events that a request
writes therefore get ids that derive from its key, and the store recognizes them as it does any retry. A
request that reads before it writes first looks for its last event, its *receipt* (`stored_event`).

A request that writes no such event stores its outcome in marks (`receipts`). Anything else, such as a
checkpoint, only its node can remember (`repeats`).
"""

import asyncio
from collections.abc import Iterable
from hashlib import blake2b

from aiohttp import web

from allsource.cluster.protocol.requests import FindEventId, PartitionPage
from allsource.node.http.callers import caller_of
from allsource.node.http.identity import Identity
from allsource.node.requests.internal import SubmitSystem, call
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.events import Event, new_event_id

STANDARD_KEY_HEADER = "Idempotency-Key"
KEY_HEADER = "X-Allsource-Request-Key"
"""A synonym, which our own programs send."""
RECEIPT = "receipt"
"""The purpose of the event that shows a request to be complete."""


def key_of(request: web.Request) -> str:
    """The request's key; empty without one. The standard header may have it in quotes."""
    headers = request.headers
    if STANDARD_KEY_HEADER not in headers:
        return headers.get(KEY_HEADER, "")
    quoted = headers.getall(STANDARD_KEY_HEADER)
    keys = {*(key.strip('"') for key in quoted), *headers.getall(KEY_HEADER, ())} - {""}
    if len(keys) > 1:
        raise InvalidRequest(
            f"a request has one key: send either {STANDARD_KEY_HEADER} or {KEY_HEADER}, once"
        )
    return next(iter(keys), "")


def identity_of(request: web.Request) -> Identity | None:
    """None without a key. The body is left out, because erased data could be guessed from an event's id.
    So is `timeout`, which differs between a client's attempts."""
    if not (key := key_of(request)):
        return None
    query = sorted(pair for pair in request.query.items() if pair[0] != "timeout")
    named = ascii([key, caller_of(request).user.name, request.method, request.rel_url.parts, query])
    return Identity(blake2b(named.encode(), digest_size=32).digest())


def receipt_id(identity: Identity | None) -> bytes:
    """The id of a request's last or only event."""
    return new_event_id() if identity is None else identity.event_id(RECEIPT)


async def stored_event(submit: SubmitSystem, partitions: Iterable[int], event_id: bytes) -> Event | None:
    """The event that an earlier copy has stored as the first of an append. The node reads for itself,
    because a writer may lack the grant to read."""
    pages = await asyncio.gather(
        *[call(submit, FindEventId(partition, event_id), PartitionPage) for partition in partitions]
    )
    return next((event for page in pages for event in page.events() if event.id == event_id), None)
