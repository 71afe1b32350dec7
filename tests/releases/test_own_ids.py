"""The previous release sends own ids in one part, and this one in several. Retries work across both."""

import asyncio
from uuid import NAMESPACE_URL, uuid5

import pytest

from allsource import Client, EventIdConflict, NewEvent
from allsource.cli.control.cluster import write_config
from allsource.config.load import load_settings
from tests.releases.builds import PREVIOUS, PROGRAMS, build_of
from tests.releases.stores import CLUSTERS, SETTINGS, running
from tests.support.nodes import _quiet  # noqa: F401

pytestmark = pytest.mark.long


def events_of(stream):
    return [NewEvent.json(name, id=uuid5(NAMESPACE_URL, stream + name)) for name in "AB"]


async def test_each_release_recognizes_the_retry_of_the_other(tmp_path):
    build, config = build_of(PREVIOUS), write_config(tmp_path, CLUSTERS[1], **SETTINGS)
    settings = load_settings(config)
    address, secret = f"{settings.nodes[0].host}:{settings.nodes[0].port}", settings.client_secret

    async def previous(stream, compare):
        program = PROGRAMS / "append_own_ids.py"
        return (await asyncio.to_thread(build.run, program, address, secret, stream, compare)).split()

    async def check(compare):
        """Relays and handlers compare only the data."""
        async with Client(address, secret=secret, timeout_s=60) as client:
            for stream in ("one-part", "two-parts"):
                result = await client.append(stream, events_of(stream), 0, labels=["ada"], compare=compare)
                assert (result.duplicate, result.streams) == (True, ((stream, 1, 2),))
            assert await previous("two-parts", compare) == ["True", "1", "2"]
            for stream, at in (("one-part", 0), ("two-parts", 1)):
                with pytest.raises(EventIdConflict):
                    await client.append(stream, [NewEvent.json("N"), events_of(stream)[at]])

    async with build.running(config):
        assert await previous("one-part", "all") == ["False", "1", "2"]
        async with Client(address, secret=secret, timeout_s=60) as client:
            await client.append("two-parts", events_of("two-parts"), labels=["ada"])
        await check("all")
    async with running(config):
        await check("data")
