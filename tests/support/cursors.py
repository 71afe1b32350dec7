"""Appends events of an era, and checks which of them a saved cursor delivers."""

import asyncio

import pytest

from allsource.client import HistoryChanged, InvalidRequest, NewEvent

STREAM, OTHER = "order-{t}", "other"
SELECTIONS = [{}, {"stream": STREAM}, {"tag": "t"}, {"prefix": "order-"}]


def cursor_after(subscription):
    """The cursor after the last delivered event, even if a loop was left there."""
    try:
        return subscription.cursor
    except InvalidRequest as left:
        return left.details["after"]


async def write(append, era, count):
    """Append `count` events to STREAM, each after an event of another stream. Return the first one's
    token."""
    results = []
    for _ in range(count):
        results.append(await append(OTHER, NewEvent.json("T", "other")))
        await append(STREAM, NewEvent.json("T", era))
    return results[0].token


async def follow(source, selection, **where):
    """The events of STREAM after a cursor or start, and the final cursor."""
    eras = []
    async with asyncio.timeout(60), source.subscribe(**selection, **where) as subscription:
        async for batch in subscription.batches():
            eras += [event.json() for event in batch.events if event.stream == STREAM]
            if batch.caught_up:
                break
    return eras, batch.cursor


async def cursors(source):
    return [(await follow(source, selection))[1] for selection in SELECTIONS]


async def check_cursors(source, kept, lost):
    """Three events are new. The `kept` cursors deliver them; the `lost` ones report how to get them."""
    for selection, before, after in zip(SELECTIONS, kept, lost, strict=True):
        eras, end = await follow(source, selection, after=before)
        assert eras == ["new"] * 3
        assert (await follow(source, selection, after=end))[0] == []
        with pytest.raises(HistoryChanged) as refused:
            await follow(source, selection, after=after)
        assert (await follow(source, selection, after=refused.value.details["cursor"]))[0] == ["new"] * 3
        assert await follow(source, selection, start="end") == ([], end)
