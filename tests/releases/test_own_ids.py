"""Release 0.12 stored own ids in one part, and this one sends them in several. It recognizes a retry."""

import asyncio
from uuid import NAMESPACE_URL, uuid5

import pytest

from allsource import EventIdConflict, NewEvent
from allsource.cli.control.cluster import write_config
from tests.releases.builds import PROGRAMS, RELEASE_0_12, build_of
from tests.releases.stores import CLUSTERS, SETTINGS, reach, running

pytestmark = pytest.mark.long


def events_of(stream):
    return [NewEvent.json(name, id=uuid5(NAMESPACE_URL, stream + name)) for name in "AB"]


async def test_the_retry_of_an_append_that_was_stored_in_one_part_is_recognized(tmp_path):
    build, config = build_of(RELEASE_0_12), write_config(tmp_path, CLUSTERS[1], **SETTINGS)
    async with build.running(config) as cluster:
        await asyncio.to_thread(
            build.run, PROGRAMS / "append_own_ids.py", *reach(cluster.settings)[1:], "s"
        )
    async with running(config) as (_, client):
        for compare in ("all", "data"):  # relays and handlers compare only the data
            result = await client.append("s", events_of("s"), 0, labels=["ada"], compare=compare)
            assert (result.duplicate, result.streams) == (True, (("s", 1, 2),))
        with pytest.raises(EventIdConflict):
            await client.append("s", [NewEvent.json("N"), events_of("s")[0]])
