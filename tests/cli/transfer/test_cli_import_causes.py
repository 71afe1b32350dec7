"""After an export and an import, a group that handles its events again repeats no change of a timer."""

import asyncio

import pytest

from allsource.storage.model.partition import partition_of
from tests.support.timer_handlers import command
from tests.support.transferred_timers import handle_all, pending, set_by_another

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("partitions", "options", "mode"),
    [
        (2, (), {}),
        (2, (), {"is_ordered": True}),
        (2, ("--unordered",), {"is_batch": True}),
        (3, (), {"is_batch": True}),
        (3, (), {"is_batch": True, "is_ordered": True}),
        (3, ("--sort",), {}),
    ],
    ids=str,
)
def test_a_group_makes_only_the_cancellations_that_it_had_not_made(start, partitions, options, mode):
    source, target = start(), start(partitions)
    for type_, order in (("Close", "a"), ("Open", "b"), ("Close", "b"), ("Close", "c"), ("Open", "d")):
        source.db.append(f"in-{order}", command(type_, order))
    source.db.append("in-e", command("Close", "e"))
    handle_all(source, **mode)
    set_by_another(source, *"abcd")
    source.db.append("in-c", command("Close", "c"))  # the group has not reached it
    source.export()
    target.load(*options)
    set_by_another(target, "e")
    for _ in range(2):
        handle_all(target, **mode)
        assert pending(target) == dict.fromkeys("abde", "other")
    target.db.append("in-a", command("Close", "a"))
    handle_all(target, **mode)
    assert pending(target) == dict.fromkeys("bde", "other")
    handle_all(target, "another group", **mode)
    assert pending(target) == {"d": "other"}


@pytest.mark.parametrize("options", [(), ("--sort",)], ids=str)
def test_a_batch_whose_events_go_to_several_partitions_stays_handled(start, options):
    source, target = start(1), start(5)
    streams = [f"in-{number}" for number in range(12)]
    assert len({partition_of(stream, 5) for stream in streams}) == 5

    async def append_together():
        async with source.node.client() as client:
            await asyncio.gather(*(client.append(each, command("Close", each[3:])) for each in streams))

    asyncio.run(append_together())
    handle_all(source, is_batch=True)
    set_by_another(source, *(stream[3:] for stream in streams))
    source.export()
    target.load(*options)
    handle_all(target, is_batch=True)
    assert pending(target) == pending(source) != {}


@pytest.mark.parametrize("change", ["deleted", "filtered", "renumbered", "continued", "exported again"])
def test_cancellations_stay_made_if_the_last_handled_event_is(start, change):
    source, target = start(1), start(1)
    source.db.append("in-a", [command("Note", "a"), command("Close", "a")])
    source.db.append("in-last", command("Last", "a"))
    if change == "continued":
        source.export()
        target.load("--skip-timers")
    handle_all(source, is_batch=True)
    set_by_another(source, "a")
    if change == "deleted":
        source.db.delete("in-last")
    if change == "renumbered":
        target.add("in-last", 1)
    source.export(*(("--type", "Close", "--type", "Due") if change == "filtered" else ()))
    assert "may cancel" not in target.load("--behind")
    if change == "exported again":
        source.file.unlink()
        target.export()
        (target := start(3)).load()
    handle_all(target)
    assert pending(target) == {"a": "other"}


def test_an_export_of_a_tag_names_the_last_event_that_it_has(start):
    source, target = start(1), start(1)
    source.db.append("in{t}", command("Close", "a{t}"))
    source.add("in-other", *range(20))
    source.db.append("in{t}", command("Note", "a{t}"))
    source.add("in-other", *range(20))
    handle_all(source, is_batch=True)
    source.db.append("in{t}", command("Note", "a{t}"))
    set_by_another(source, "a{t}")
    source.export("--tag", "t")
    assert "may cancel" not in target.load()
    handle_all(target)
    assert pending(target) == {"a{t}": "other"}


def test_an_import_says_if_it_lacks_the_event_of_a_cancellation(start):
    source, target = start(), start()
    source.db.append("in-a", command("Close", "a"))
    handle_all(source)
    source.export()
    source.write([line for line in source.lines() if line.get("stream") != "in-a"])
    assert "may cancel" in target.load("--partial")


def test_an_unordered_import_into_other_partitions_says_that_it_cannot_place_cancellations(start):
    source, target = start(), start(3)
    source.db.append("in-a", command("Close", "a"))
    handle_all(source)
    source.export()
    assert "may cancel" in target.load("--unordered")
