"""An export of release 0.6, which wrote indented JSON as base64, is continued and imported."""

import json
import pickle

import pytest

from allsource.cli.control.cluster import write_config
from allsource.client import NewEvent
from tests.releases.builds import RELEASE_0_6, build_of
from tests.releases.stores import CLUSTERS, SETTINGS, command, running

pytestmark = pytest.mark.process

APPEND = """
import pickle, sys
from datetime import UTC, datetime
from allsource import BlockingClient, NewEvent, Timer

first, later = [NewEvent(*fields) for fields in pickle.loads(bytes.fromhex(sys.argv[3]))]
with BlockingClient(sys.argv[1], secret=sys.argv[2], timeout_s=60) as client:
    client.append("s", first, timers=[Timer("t", datetime(2200, 1, 1, tzinfo=UTC), later)])
"""


def indented(number):
    return NewEvent("Counted", b'{\n  "n": %d\n}' % number, b'{\r\n\t"by": "me"\r\n}')


async def test_a_continued_export_of_0_6_keeps_its_bytes(tmp_path):
    old, file = build_of(RELEASE_0_6), tmp_path / "all.jsonl"
    events, later = [indented(1), indented(2)], indented(3)
    given = [(one.type, one.data, one.metadata, one.encoding, one.id) for one in (events[0], later)]
    config = write_config(tmp_path, CLUSTERS[1], **SETTINGS)
    async with old.running(config) as cluster:
        old.run("-c", APPEND, *cluster.addresses, cluster.settings.client_secret, pickle.dumps(given).hex())
        old.allsource("export", file, "--config", config)
    async with running(config) as (_, client):
        await client.append("u", events[1])
        await command("export", file, "--config", config, "--timeout", 60)
        timers = await client.timers("s")
    lines = [json.loads(line) for line in file.read_text().splitlines()]
    first, second = [line for line in lines if "stream" in line]
    assert (first["encoding"], second["data"]) == ("json+base64", {"n": 2})
    assert [line for line in lines if "timer" in line][-1]["timer"]["event"]["data"] == {"n": 3}

    (tmp_path / "other").mkdir()
    config = write_config(tmp_path / "other", CLUSTERS[1], **SETTINGS | {"cluster_name": "other"})
    async with running(config) as (_, client):
        await command("import", file, "--new-times", "--config", config, "--timeout", 60)
        found = sorted([event async for event in client.scan() if event.stream[0] != "$"])
        assert list(map(NewEvent.again, found)) == events
        for stream, event in zip(("s", "u"), events, strict=True):
            assert (await client.append(stream, event)).duplicate
        assert await client.timers("s") == timers
        assert (timers[0].event.data, timers[0].event.metadata) == (later.data, later.metadata)
