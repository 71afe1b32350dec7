"""The programs in `docs/guides/eventsourcing-library.md` run, and its limits match the store's."""

import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from eventsourcing.persistence import InfrastructureFactory, StoredEvent
from eventsourcing.utils import Environment

from allsource.eventsourcing import AllsourceFactory
from allsource.eventsourcing.library import HAS_METADATA
from allsource.storage.model.appends.append import STREAMS_MAX
from allsource.storage.model.events import EVENT_TYPE_BYTES_MAX
from tests.examples import fenced, page, replaced
from tests.pyeventsourcing.events import stored

pytestmark = pytest.mark.process

PAGE = page("guides/eventsourcing-library")


def fields_of(events: Sequence[StoredEvent]) -> list[tuple[Any, ...]]:
    names = ("id", "originator_id", "originator_version", "topic", "state")
    return [tuple(getattr(event, name, None) for name in names) for event in events]


def test_existing_events_are_migrated(tmp_path: Path) -> None:
    settings = {"PERSISTENCE_MODULE": "eventsourcing.sqlite", "SQLITE_DBNAME": str(tmp_path / "bank.db")}
    old = InfrastructureFactory.construct(Environment("Bank", settings))
    source = old.application_recorder()
    ids = [str(uuid4()) if HAS_METADATA else uuid4() for _ in range(2)]
    for first in range(1, 1201, 100):
        source.insert_events([stored(ids[version % 2], version) for version in range(first, first + 100)])
    _, program = fenced(PAGE, "python")
    address = f"rocksdb://{tmp_path}/bank"
    program = replaced(program, {"bank.db": str(tmp_path / "bank.db"), "rocksdb:///var/lib/bank": address})
    for _ in range(2):  # the second time there is nothing left to do
        run = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
        assert (run.returncode, run.stdout) == (0, "1200 events are there\n"), run.stderr
    new = AllsourceFactory(Environment("Bank", {"ALLSOURCE_URL": address}))
    recorder = new.application_recorder()
    assert fields_of(recorder.select_notifications(1, 2000)) == fields_of(
        source.select_notifications(1, 2000)
    )
    assert fields_of(recorder.select_events(ids[0])) == fields_of(source.select_events(ids[0]))
    new.close()
    old.close()


@pytest.mark.skipif(HAS_METADATA, reason="an application of version 9: those of 10 still change")
def test_the_asyncio_example_records_and_subscribes() -> None:
    program, _ = fenced(PAGE, "python")
    settings = {"PERSISTENCE_MODULE": "allsource.eventsourcing", "ALLSOURCE_URL": "memory://"}
    run = subprocess.run(
        [sys.executable, "-c", program],
        env={**os.environ, **settings},
        capture_output=True,
        text=True,
        check=False,
    )
    said = "balance 40\n1 __main__:Account.Created\n2 __main__:Account.Booked\n"
    assert (run.returncode, run.stdout) == (0, said), run.stderr


def test_the_documented_limits_match_the_store() -> None:
    assert f"up to {EVENT_TYPE_BYTES_MAX} bytes" in PAGE
    assert f"up to {STREAMS_MAX:,} changes" in PAGE
