"""After an export and an import, a handler that gets its events again stores no output twice."""

import asyncio
import random
from contextlib import nullcontext, suppress
from hashlib import sha256
from uuid import NAMESPACE_URL, UUID, uuid4, uuid5

import pytest

from allsource import EventIdConflict, NewEvent
from allsource.cli.transfer.destination import Destination
from allsource.common.appending.causes import HandlerCall
from allsource.common.appending.outputs import batch_handler
from allsource.storage.model.events import new_event_id
from tests.foreign import in_one_part
from tests.support.samples import slow_after

pytestmark = pytest.mark.long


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
    source.db.append("out", in_one_part(outputs(1, 2)))
    if is_continued:
        source.export()
        target.load()
    source.db.append("out", in_one_part(outputs(3, 2)))
    source.export()
    target.load()
    assert target.state("out") == source.state("out")


@pytest.mark.parametrize("options", [(), ("--keep-times",), ("--sort",)], ids=str)
@pytest.mark.parametrize("before", [0, 999], ids=["at the start", "at the end of an append"])
def test_an_import_takes_an_id_that_begins_a_later_append_of_the_source(start, before, options):
    source, target = start(1), start(1)
    source.db.append("out", [NewEvent.json("Other", 0) for _ in range(before)] + in_one_part(outputs(1, 2)))
    source.add("other", *range(1000))
    source.db.append("out", outputs(2))
    source.db.append("out", outputs(3))
    source.export()
    for _ in range(2):
        target.load("--again", *options)
        assert target.state("out") == source.state("out")
    assert all(handle(target, outputs(number)).duplicate for number in (2, 3))


@pytest.mark.parametrize("seed", slow_after(3, range(8)))
def test_an_import_takes_any_reuse_of_ids_that_the_source_has_taken(start, seed):
    source, target, chance = start(1), start(1), random.Random(seed)
    for numbers in ([0], [1, 0], *(chance.sample(range(40), chance.randint(1, 4)) for _ in range(60))):
        with suppress(EventIdConflict):
            source.db.append(chance.choice("aab"), outputs(*numbers))
    source.export()
    for _ in range(2):
        target.load("--again", *["--keep-times"][: seed % 2])
        assert [target.state(each) for each in "ab"] == [source.state(each) for each in "ab"]


def test_the_advice_works_for_an_id_of_two_partitions_that_become_one(start):
    source, target = start(8), start(1)
    for stream in ("out", "other"):
        source.db.append(stream, outputs(2))
    source.export()
    assert "Give this line a new id" in target.load(status=1)
    source.write(
        [line | {"id": str(uuid4())} if line.get("stream") == "other" else line for line in source.lines()]
    )
    target.load()
    assert target.data("out") == target.data("other") == {1: 2}


def test_an_id_of_two_partitions_is_indexed_in_both(start):
    source, target = start(8), start(8)
    source.db.append("out", outputs(1))
    source.db.append("out", outputs(2))
    assert source.db.append("other", outputs(2)).partition != source.db.stream_info("out").partition
    source.export()
    target.load()
    assert handle(target, outputs(2)).duplicate


def like_version_4(cause):
    return UUID(bytes=sha256(cause).digest()[:16], version=4).bytes


def like_version_7(cause):
    digest = like_version_4(cause)
    return cause[:6] + bytes([0x70 | digest[0] & 0x0F]) + digest[7:]


def with_last_bit_changed(cause):
    return cause[:15] + bytes([cause[15] ^ 1])


@pytest.mark.parametrize(
    ("derive", "options"),
    [(like_version_4, ()), (like_version_7, ()), (with_last_bit_changed, ("--index", "all"))],
)
@pytest.mark.parametrize("is_batch", [False, True], ids=["single events", "batches"])
def test_a_handler_finds_outputs_whose_ids_look_random(start, is_batch, derive, options):
    source, target = start(), start()
    events = [NewEvent.json("Invoice", number, id=derive(new_event_id())) for number in range(20)]
    appends = [events[:1], events[1:3], events[3:]]
    for some in appends:
        handle(source, some, is_batch=is_batch)
    source.export()
    target.load(*options)
    for some in [events[5:], events[1:5]] if is_batch else appends:
        assert handle(target, some, is_batch=is_batch).duplicate
    assert target.state("out") == source.state("out")


@pytest.mark.parametrize(
    ("new_id", "options"),
    [(new_event_id, ()), (uuid4, ("--index", "first"))],
    ids=["generated", "by choice"],
)
def test_an_import_keeps_the_events_of_a_bulk_append_together(start, new_id, options):
    source, target = start(), start()
    events = [NewEvent.json("Reading", number, id=new_id()) for number in range(600)]
    source.db.append("out", events)
    source.export()
    target.load(*options)

    async def count_indexed():
        async with target.node.client() as client:
            destination = Destination(client, 2)
            firsts = [await destination.first_known("out", [each.id]) for each in events[::10]]
            return firsts.count(0)

    assert 1 <= asyncio.run(count_indexed()) < 10
