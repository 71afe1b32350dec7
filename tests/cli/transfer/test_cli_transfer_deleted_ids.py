"""After an export and an import, the ids of deleted events identify a retry as they do in the source."""

import asyncio
import time
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from uuid import NAMESPACE_URL, UUID, uuid5

import pytest

from allsource import EventIdConflict, NewEvent, RetentionPolicy, Timer
from allsource.cli.transfer.destination import Destination
from allsource.cli.transfer.exporter import export
from allsource.cli.transfer.exporter.deleted_ids import DeletedIds
from allsource.common.appending.causes import HandlerCall
from allsource.common.appending.outputs import batch_handler
from allsource.storage.model.errors import Unavailable
from allsource.storage.reading import deleted
from tests.node.users import grant
from tests.storage.timer_contract import NEVER
from tests.support.timer_handlers import command
from tests.support.transferred_timers import handle_all, pending, set_by_another

pytestmark = pytest.mark.long


def output(number, type_="Out"):
    return NewEvent.json(type_, f"private-{number}", id=uuid5(NAMESPACE_URL, str(number)))


def add_each(cluster, stream, numbers):
    """Store these outputs as a batch handler does: each begins a part."""
    cluster.db.append_many([(stream, [output(number)], "any") for number in numbers])


def repeat(cluster, stream, *numbers):
    """The version of each output, which must be a duplicate."""
    results = [cluster.db.append(stream, output(number)) for number in numbers]
    assert all(result.duplicate for result in results)
    return [result.streams[0].first_version for result in results]


def listed(cluster):
    lines = [line["deleted_events"] for line in cluster.lines() if "deleted_events" in line]
    return [(line["stream"], line["version"]) for line in lines]


def scavenge(cluster):
    assert cluster.run("scavenge", "--wait")[0] == 0


def remove(cluster, stream, how):
    if how == "truncate":
        cluster.db.truncate(stream, 2)
    elif how == "retention":
        cluster.db.set_retention([RetentionPolicy(stream, max_count=1)], replacing=cluster.db.retention())
        deadline = time.monotonic() + 30
        while len(cluster.data(stream)) > 1:
            assert time.monotonic() < deadline
            scavenge(cluster)
    else:
        cluster.db.delete(stream, forever=how == "forever")


@pytest.mark.parametrize(
    ("how", "is_scavenged", "partitions", "options", "mode"),
    [
        ("delete", False, 2, (), {}),
        ("delete", True, 3, ("--sort",), {"is_batch": True}),
        ("truncate", False, 2, ("--unordered",), {"is_batch": True}),
        ("truncate", True, 2, ("--keep-times",), {}),
        ("retention", True, 1, ("--behind",), {}),
        ("truncate", False, 2, ("--undelete",), {}),
    ],
    ids=str,
)
def test_a_group_repeats_neither_a_deleted_output_nor_its_cancellation(
    start, how, is_scavenged, partitions, options, mode
):
    source, target = start(), start(partitions)
    source.db.append("in-a", [command("Open", "a"), command("Pay", "a")])
    handle_all(source, **mode)
    source.add("a", 1)
    remove(source, "a", how)
    set_by_another(source, "a")
    if is_scavenged:
        scavenge(source)
    source.export()
    assert "Start such a group" not in target.load(*options)
    scavenge(target)
    for cluster in (source, target):
        handle_all(cluster, **mode)
        assert pending(cluster) == {"a": "other"}
    assert target.state("a") == source.state("a")
    assert target.verify() == []


@pytest.mark.parametrize("option", ["--behind", "--partial"])
def test_a_new_export_deletes_earlier_copies_wherever_they_are(start, option):
    source, target = start(), start()
    source.add("a", 1)
    source.add("a", 2, 3)
    source.export()
    target.load(option)
    target.add("a", 9)
    source.db.delete("a")
    source.file.unlink()
    source.export()
    target.load(option)
    assert list(target.data("a").values()) == [9]


def test_a_new_export_deletes_the_rest_of_a_truncated_append(start):
    source, target = start(), start()
    source.add("a", 1, 2, 3)
    for remove_some in (lambda: source.db.truncate("a", 2), lambda: source.db.delete("a")):
        remove_some()
        source.export()
        target.load()
        source.file.unlink()
    assert target.state("a") == source.state("a")


@pytest.mark.parametrize("how", ["delete", "forever", "truncate"])
def test_a_new_export_deletes_what_an_earlier_one_has_brought(start, how):
    source, target = start(), start()
    source.db.append("a", [output(1), output(2)], timers=[Timer("t", NEVER, output(3))])
    source.export()
    target.load()
    source.add("a", 4, 5)
    source.db.truncate("a", 4) if how == "truncate" else remove(source, "a", how)
    source.file.unlink()
    source.export()
    target.load()
    assert (target.state("a"), pending(target)) == (source.state("a"), pending(source))


def test_a_handler_repeats_a_timer_of_a_stream_that_is_deleted_forever(start):
    source, target = start(), start()

    def call(client):
        return client.append("a", [], timers=[Timer("t", NEVER, output(2))])

    for stream in ("in", "a"):
        source.add(stream, 1)
    handled(source, call, is_batch=True)
    remove(source, "a", "forever")
    source.export()
    target.load()
    handled(target, call, is_batch=True)
    assert pending(target) == {}


def test_a_new_export_does_not_delete_other_events_at_those_versions(start):
    source, target = start(), start()
    for cluster in (source, target):
        cluster.add("a", 1)
    source.db.delete("a")
    source.export()
    assert "has other events" in target.load(status=1)


def test_the_advice_works_after_a_partial_import(start):
    source, target = start(), start()
    add_each(source, "a", [1, 2, 3])
    source.db.truncate("a", 2)
    source.export()
    target.load("--partial")
    assert "with --partial has stored this event, repeat" in target.load(status=1)
    target.load("--partial")
    assert len(target.data("a")) == 2


def handled(cluster, call, *, is_batch):
    """Run `call(client)` as the handler of the stream `in`."""

    async def run():
        async with cluster.node.client() as client:
            events = (await client.read_stream("in")).events
            with (
                HandlerCall("g", events[0].partition, events),
                batch_handler() if is_batch else nullcontext(),
            ):
                return await call(client)

    return asyncio.run(run())


@pytest.mark.parametrize("is_batch", [False, True])
@pytest.mark.parametrize("how", ["delete", "forever", "truncate"])
def test_a_handler_does_not_set_the_timer_of_a_deleted_output_again(start, how, is_batch):
    source, target = start(), start(3)

    def call(client):
        return client.append("a", output(1), timers=[Timer("t", NEVER, output(2))])

    source.add("in", 1)
    handled(source, call, is_batch=is_batch)
    source.db.append("a", [], cancel_timers=["t"])
    remove(source, "a", how)
    source.export()
    target.load()
    for cluster in (source, target):
        assert handled(cluster, call, is_batch=is_batch).duplicate
        assert (pending(cluster), cluster.state("a")) == ({}, source.state("a"))


@pytest.mark.parametrize("is_batch", [False, True])
def test_a_handler_repeats_an_append_of_which_only_some_events_are_deleted(start, is_batch):
    source, target = start(), start(3)
    parts = [
        ("a{t}", [output(1), output(2, "Other"), output(3)], "any"),
        ("b{t}", [output(4), output(5)], "any"),
        ("c{t}", [output(6)], "any"),
    ]
    source.db.append_many(parts)
    source.db.truncate("a{t}", 3)
    source.db.delete("b{t}", forever=True)
    source.add("in", 1)
    source.export()
    target.load()

    assert handled(target, lambda client: client.append_many(parts), is_batch=is_batch).duplicate
    if not is_batch:
        with pytest.raises(EventIdConflict):
            handled(
                target, lambda client: client.append("a{t}", [output(1), output(7, "New")]), is_batch=False
            )
    assert [target.state(stream) for stream, _, _ in parts] == [source.state(each) for each, _, _ in parts]
    assert target.verify() == []


def test_an_export_has_the_ids_of_deleted_events_but_not_their_content(start):
    source, target = start(), start()
    events = [NewEvent.json("A", "private", metadata={"private": 1}), NewEvent.json("B", 2)]
    first = source.db.append("s", events, labels=["private:1"])
    source.db.delete("s")
    source.export()
    assert "private" not in source.file.read_text()
    (line,) = [line["deleted_events"] for line in source.lines() if "deleted_events" in line]
    assert line == {
        "stream": "s",
        "version": 1,
        "count": 2,
        "id": str(UUID(bytes=events[0].id)),
        "types": ["A", "B"],
    }
    target.load()
    again = target.db.append("s", events, labels=["private:1"])
    assert (again.duplicate, again.streams) == (True, first.streams)
    with pytest.raises(EventIdConflict):
        target.db.append("s", events[0])


def test_ids_that_the_source_has_forgotten_are_not_exported(start):
    source, target = start(window_ms=0), start()
    add_each(source, "s", range(3))
    source.db.delete("s")
    source.export()
    assert listed(source) == []
    target.load()
    assert not target.db.append("s", output(0)).duplicate


@pytest.mark.parametrize("options", [(), ("--keep-times",)], ids=str)
def test_the_copy_forgets_the_ids_after_its_own_window(start, options):
    source, target = start(), start(window_ms=0)
    source.db.append("s", output(1))
    source.db.delete("s")
    source.export()
    target.load(*options)
    assert not target.db.append("s", output(1)).duplicate


@pytest.mark.parametrize("is_exported_first", [False, True])
def test_the_window_does_not_go_by_the_old_times_that_an_import_keeps(start, is_exported_first):
    source, target = start(), start()

    async def append_history():
        async with source.node.client() as client:
            for number in range(5):
                timestamp = datetime.now(UTC) - timedelta(days=9 - number)
                await client.append_many([("s", [output(number)], "any")], timestamp=timestamp)

    asyncio.run(append_history())
    if is_exported_first:
        source.export()
    source.db.truncate("s", 5)
    source.export()
    target.load("--keep-times")
    scavenge(target)
    assert repeat(target, "s", 0, 1, 2, 3) == [1, 2, 3, 4]


@pytest.mark.parametrize("options", [(), ("--unordered",), ("--again",)], ids=str)
def test_a_continued_export_and_the_export_of_its_copy_have_each_id_once(start, options):
    source, target = start(), start(3)
    for run in range(3):
        for number in range(3 * run, 3 * run + 3):
            source.db.append("s{t}", output(number))
        source.db.truncate("s{t}", 3 * run + 3)
        for _ in range(2):
            source.export()
            assert "left out" not in target.load(*options)
    assert [version for _, version in listed(source)] == [1, 2, 4, 5, 7, 8]
    source.file.unlink()
    target.export()
    (copy := start(1)).load()
    for cluster in (target, copy):
        assert repeat(cluster, "s{t}", *range(9)) == list(range(1, 10))
        assert (cluster.state("s{t}"), cluster.verify()) == (source.state("s{t}"), [])


@pytest.mark.parametrize("selection", [(), ("--tag", "t"), ("--prefix", "a", "--prefix", "b")], ids=str)
def test_many_ids_pass_in_pages_and_an_interrupted_import_adds_the_rest(start, monkeypatch, selection):
    source, target = start(1), start()
    for first in range(0, 600, 100):
        add_each(source, "a{t}", range(first, first + 100))
        source.db.append("b{t}", output(1000 + first))
    source.db.truncate("a{t}", 600)
    source.db.delete("b{t}")
    monkeypatch.setattr(deleted, "PARTS_MAX", 70)
    monkeypatch.setattr(deleted, "WORK_BYTES", 10_000)
    source.export(*selection)
    assert len(listed(source)) == len(set(listed(source))) == 605
    remove_, calls = Destination.remove, []

    async def failing(*arguments):
        calls.append(await remove_(*arguments))
        if len(calls) == 1:
            raise Unavailable("interrupted")

    monkeypatch.setattr(Destination, "remove", failing)
    assert target.run("import", source.file, "--new-times")[0] != 0
    assert "left out" not in target.load()
    assert repeat(target, "a{t}", 0, 249, 250, 499, 500, 598) == [1, 250, 251, 500, 501, 599]
    assert repeat(target, "b{t}", 1000, 1500) == [1, 6]
    assert (target.state("a{t}"), target.verify()) == (source.state("a{t}"), [])


def test_events_that_are_deleted_during_the_export_keep_their_ids(start, monkeypatch):
    source, target = start(1), start(1)
    source.db.append("s", [output(1), output(2)])
    source.db.append("s", output(3))
    source.db.truncate("s", 2)

    class Late(DeletedIds):
        async def between(self, *arguments):
            await asyncio.to_thread(source.db.delete, "s")
            return await super().between(*arguments)

    monkeypatch.setattr(export, "DeletedIds", Late)
    source.export()
    target.load()
    assert repeat(target, "s", 1) == [1]
    assert (target.state("s"), target.verify()) == (source.state("s"), [])


def test_an_id_keeps_identifying_the_event_that_the_cluster_has(start):
    source, target = start(1), start(1)
    source.db.append("s", output(1))
    source.db.delete("s")
    source.export()
    target.db.append("own", output(1))
    target.load()
    assert (repeat(target, "own", 1), target.state("s"), target.verify()) == ([1], 1, [])


@pytest.mark.parametrize(
    ("scope", "options"), [({"tags": "t"}, ("--tag", "t")), ({"streams": "a*"}, ("--prefix", "a"))], ids=str
)
def test_a_user_exports_only_the_ids_of_the_streams_that_it_may_read(start, scope, options):
    source = start(1, ada=[grant("read", **scope)])
    target = start(ada=[grant("read", "append", "delete", streams="a*", tags="t"), grant("consume")])
    for number, stream in enumerate(("a{t}", "secret", "a{t}")):
        source.db.append(stream, output(number))
        source.db.delete(stream)
    source.user = target.user = "ada"
    source.export(*options)
    assert listed(source) == [("a{t}", 1), ("a{t}", 2)]
    target.load()
    assert repeat(target, "a{t}", 0, 2) == [1, 2]


@pytest.mark.parametrize("option", ["--behind", "--partial"])
def test_an_import_that_creates_no_gap_says_that_it_leaves_the_ids_out(start, option):
    source, target = start(), start()
    source.add("s", 1)
    source.add("s", 2)
    source.db.truncate("s", 2)
    source.export()
    target.add("s", 0)
    assert "deleted events of 1 stream, such as 's', are left out" in target.load(option)
    assert target.data("s") == {1: 0, 2: 2}


def test_undelete_brings_back_the_events_of_an_earlier_export(start):
    source, target = start(), start()
    source.db.append("s", output(1))
    source.export()
    earlier = source.lines()
    source.file.unlink()
    source.db.delete("s")
    source.export()
    target.load()
    source.write(earlier)
    for _ in range(2):
        target.load("--undelete")
        assert target.data("s") == {2: "private-1"}


@pytest.mark.parametrize(
    "change", [{"count": 0}, {"id": "x"}, {"types": []}, {"types": [""]}, {"data": 1}, None], ids=str
)
def test_an_invalid_or_missing_line_of_deleted_events_stops_the_import_before_it_writes(start, change):
    source, target = start(), start()
    source.add("s", 1)
    source.db.delete("s")
    source.export()
    lines = source.lines()
    (line,) = [line for line in lines if "deleted_events" in line]
    line["deleted_events"].update(change or {})
    source.write([each for each in lines if change or each is not line])
    assert "line" in target.load(status=1)
    assert target.state("s") is None
