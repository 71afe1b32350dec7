"""An export of release 0.6, which wrote indented JSON as base64, is continued and imported."""

import json
from uuid import UUID

import pytest

from allsource.client import NewEvent
from tests.releases.stores import config_in, running, succeed

pytestmark = pytest.mark.long


def indented(number):
    return NewEvent(
        "Counted", b'{\n  "n": %d\n}' % number, b'{\r\n\t"by": "me"\r\n}', id=UUID(int=number).bytes
    )


async def test_a_continued_export_of_0_6_keeps_its_bytes(case, tmp_path):
    """The node and its export have the first event in `s`, and a timer with the `later` one."""
    config = config_in(case("0.6-export"), partitions=7)
    file, events, later = config.with_name("all.jsonl"), [indented(1), indented(2)], indented(3)
    async with running(config) as (_, client):
        await client.append("u", events[1])
        await succeed("export", file, "--config", config, "--timeout", 60)
        timers = await client.timers("s")
    lines = [json.loads(line) for line in file.read_text().splitlines()]
    first, second = [line for line in lines if "stream" in line]
    assert (first["encoding"], second["data"]) == ("json+base64", {"n": 2})
    assert [line for line in lines if "timer" in line][-1]["timer"]["event"]["data"] == {"n": 3}

    config = config_in(tmp_path / "other", partitions=7, cluster_name="other")
    async with running(config) as (_, client):
        await succeed("import", file, "--new-times", "--config", config, "--timeout", 60)
        found = sorted([event async for event in client.scan() if event.stream[0] != "$"])
        assert list(map(NewEvent.again, found)) == events
        for stream, event in zip(("s", "u"), events, strict=True):
            assert (await client.append(stream, event)).duplicate
        assert await client.timers("s") == timers
        assert (timers[0].event.data, timers[0].event.metadata) == (later.data, later.metadata)
