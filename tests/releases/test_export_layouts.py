"""Exports of indented JSON between release 0.6, which wrote it as base64, and today's code."""

import json
import os
import subprocess
import sys
from datetime import UTC, datetime

import pytest

from allsource.client import NewEvent, Timer
from allsource.testing.node import MemoryNode
from tests.releases.builds import RELEASE_0_6, build_of

pytestmark = pytest.mark.tooling

TODAY = [sys.executable, "-m", "allsource.cli"]


def indented(number):
    return NewEvent("Counted", b'{\n  "n": %d\n}' % number, b'{\r\n\t"by": "me"\r\n}')


def run(command, action, file, node):
    line = [*command, action, file, "--node", node.address, "--timeout", "60"]
    environment = {**os.environ, "ALLSOURCE_SECRET": node.secret}
    return subprocess.run(
        line, env=environment, cwd=file.parent, capture_output=True, text=True, check=False
    )


def events_in(client):
    found = sorted((event for event in client.scan() if event.stream[0] != "$"), key=lambda e: e.stream)
    return list(map(NewEvent.again, found))


def test_a_continued_export_of_0_6_keeps_its_bytes_and_0_6_refuses_it(tmp_path):
    old, file = build_of(RELEASE_0_6).command, tmp_path / "all.jsonl"
    events, later = [indented(1), indented(2)], indented(3)
    with MemoryNode() as node, node.blocking_client() as client:
        client.append("s", events[0], timers=[Timer("t", datetime(2200, 1, 1, tzinfo=UTC), later)])
        assert run(old, "export", file, node).returncode == 0
        client.append("s2", events[1])
        assert run(TODAY, "export", file, node).returncode == 0
        timers = client.timers("s")
    lines = [json.loads(line) for line in file.read_text().splitlines()]
    first, second = [line for line in lines if "stream" in line]
    assert (first["encoding"], second["data"]) == ("json+base64", {"n": 2})
    assert [line for line in lines if "timer" in line][-1]["timer"]["event"]["data"] == {"n": 3}

    with MemoryNode() as node, node.blocking_client() as client:
        refused = run(old, "import", file, node)
        assert refused.returncode != 0
        assert "data_layout" in refused.stderr, refused.stderr
        assert events_in(client) in ([], events[:1])

        done = run(TODAY, "import", file, node)
        assert done.returncode == 0, done.stderr
        for stream, event in zip(("s", "s2"), events, strict=True):
            assert client.append(stream, event).duplicate
        assert events_in(client) == events
        assert client.timers("s") == timers
        assert (timers[0].event.data, timers[0].event.metadata) == (later.data, later.metadata)
