"""After an export and an import, a handler that gets its events again stores no output twice."""

import asyncio
from contextlib import nullcontext
from uuid import NAMESPACE_URL, uuid4, uuid5

import pytest

from allsource import EventIdConflict, NewEvent
from allsource.storage.subscriptions.causes import HandlerCall
from allsource.storage.subscriptions.outputs import batch_handler
from tests.support.transfers import starting

pytestmark = pytest.mark.long


@pytest.fixture
def start(tmp_path, capsys):
    with starting(tmp_path, capsys) as start:
        yield start


def outputs(*numbers):
    return [NewEvent.json("Invoice", number, id=uuid5(NAMESPACE_URL, str(number))) for number in numbers]


def handle(cluster, events, *, is_batch=False):
    async def append():
        async with cluster.node.client() as client:
            with HandlerCall("g", 0, []), batch_handler() if is_batch else nullcontext():
                return await client.append("out", events)

    return asyncio.run(append())


@pytest.mark.parametrize("options", [(), ("--unordered",), ("--keep-times",)], ids=str)
@pytest.mark.parametrize("is_batch", [False, True], ids=["single events", "batches"])
def test_a_handler_finds_its_imported_outputs(start, is_batch, options):
    source, target = start(), start()
    appends = [outputs(1), outputs(2, 3), outputs(4), outputs(5, 6)]
    results = [handle(source, events, is_batch=is_batch) for events in appends]
    source.export()
    target.load(*options)
    for events, original in zip(appends, results, strict=True):
        result = handle(target, events, is_batch=is_batch)
        assert (result.duplicate, result.streams) == (True, original.streams)
    assert target.state("out") == source.state("out")


def test_a_derived_id_that_looks_random_is_found_among_others(start):
    source, target = start(), start()
    appends = [outputs(1), [NewEvent.json("Invoice", 2, id=uuid4())], outputs(3)]
    for events in appends:
        handle(source, events)
    source.export()
    target.load()
    assert all(handle(target, events).duplicate for events in appends)


def test_a_handler_of_single_events_cannot_mix_imported_outputs_with_others(start):
    source, target = start(), start()
    source.db.append("out", outputs(1, 2))
    source.export()
    target.load()
    edited = NewEvent.json("Invoice", "edited", id=outputs(2)[0].id)
    for events in (outputs(2, 3), [*outputs(1), edited], [edited]):
        with pytest.raises(EventIdConflict):
            handle(target, events)
    assert target.state("out") == source.state("out")


@pytest.mark.parametrize("is_continued", [False, True])
def test_an_import_takes_a_derived_id_that_the_source_has_twice(start, is_continued):
    source, target = start(), start()
    source.db.append("out", outputs(1, 2))
    if is_continued:
        source.export()
        target.load()
    source.db.append("out", outputs(3, 2))
    source.export()
    target.load()
    assert target.state("out") == source.state("out")
