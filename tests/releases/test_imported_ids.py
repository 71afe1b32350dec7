"""`import` gives each row the id that release 0.12 gave it. With another id, a repeated import would store
the row again.

`imports/` has small files of every format. Each line of `imports/stored.jsonl` has a file, the options of
an import, and the stream, type, id and data of the events that 0.12.0 stored. Never change these files.
"""

import json
from pathlib import Path
from uuid import UUID

import pytest

from tests.support.imports import cli

__all__ = ["cli"]

FILES = Path(__file__).with_name("imports")
IMPORTS = [json.loads(line) for line in (FILES / "stored.jsonl").read_text().splitlines()]


@pytest.mark.parametrize("recorded", IMPORTS, ids=lambda one: " ".join([one["file"], *one["options"]]))
def test_a_file_gives_the_recorded_events(cli, recorded):
    status, printed = cli("import", FILES / recorded["file"], *recorded["options"])
    assert status == 0, printed
    with cli.node.blocking_client() as client:
        events = sorted(client.scan(), key=lambda event: (event.stream, event.version))
    assert [
        [event.stream, event.type, str(UUID(bytes=event.id)), event.data.decode(errors="backslashreplace")]
        for event in events
    ] == recorded["events"]
