"""What the reader of consumer groups keeps between two calls."""

import asyncio
from functools import partial

import pytest

from allsource import NewEvent
from allsource.storage.engine import Asking
from allsource.storage.local_stores import memory_engine
from allsource.storage.model.appends.append import AppendRequest, append_part
from allsource.storage.model.stream_names.groups import CREATED, PARKED, parked_stream, stream_of_group
from allsource.storage.upkeep.holders import Holders
from allsource.storage.upkeep.logs import Logs


async def park(engine, *versions):
    facts = {"stream": "m", "type": "T", "attempts": 1, "error": ""}
    links = [NewEvent.json(PARKED, {"position": each, "version": each, **facts}) for each in versions]
    for stream, new in (
        (stream_of_group("g"), [NewEvent.json(CREATED)]),
        (parked_stream("g", 0, engine.partition_count), links),
    ):
        await engine.submit(AppendRequest((append_part(stream, new, "any"),)))


@pytest.mark.parametrize("restored", [[1], [1, 2], [1, 2, 3]], ids=["fewer", "as many", "more"])
async def test_links_that_a_restore_has_replaced_are_read_again(restored):
    async with memory_engine() as before, memory_engine() as after:
        holders = Holders(Asking(lambda request: current.submit(request), before.partition_count))
        for current, versions in ((before, [8, 9]), (after, restored)):
            await park(current, *versions)
            (group,) = (await holders.positions(Logs(current._storage, {0: 0}, partial(asyncio.sleep, 0))))[
                0
            ]
            assert group.parked == {"m": versions}
