"""Timers on the command line: the listing, status, erasure, export, import and restore."""

import asyncio
import json
import subprocess
import sys
import time
from datetime import UTC, datetime, timedelta

import pytest

from allsource import NewEvent, Timer, TimerFired
from allsource.cli.transfer.exporter import export
from allsource.common.appending.outputs import batch_handler
from allsource.config.load import load_settings
from allsource.storage.model.events import BINARY
from allsource.storage.model.timer_state.timer_records import REQUESTS_MAX
from allsource.storage.model.timers import HISTORY_MAX, TIMERS_MAX
from allsource.storage.model.times import rfc3339
from tests.storage.timer_contract import NEVER, NOW, after_firing, event, names, timer
from tests.support.backups import Site
from tests.support.deliveries import OPEN, Handler
from tests.support.trading import running
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.long


def wait(condition):
    deadline = time.monotonic() + DEADLINE_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def pending(cluster):
    """Everything about the pending timers, except the ids of their events."""
    return sorted((*each[:3], each.event[1:], each.labels) for each in cluster.db.scan_timers())


def test_timers_are_listed_counted_and_erased(start):
    cluster = start()
    assert cluster.run("timers")[0] == 0
    due = datetime(2300, 1, 1, tzinfo=UTC)
    cluster.db.append("a", [], timers=[timer("late", due, labels=["ada"]), timer("early")])
    cluster.db.append("b", event(), timers=[timer("tab", due, data="\t")])
    assert [line.split("\t")[1] for line in cluster.run("timers", "a")[1].splitlines()] == ["early", "late"]
    line = cluster.run("timers", "--prefix", "b")[1]
    assert line.split("\t") == ["b", "tab", "2300-01-01T00:00:00.000000Z", "Due", '"\\t"']
    listed = [json.loads(line) for line in cluster.run("timers", "--json")[1].splitlines()]
    assert {(each["name"], *each["labels"], each["event"]["data"]) for each in listed} == {
        ("late", "ada", "late"),
        ("early", "early"),
        ("tab", "\t"),
    }
    wait(
        lambda: cluster.db.cluster()["timers"] == {"pending": 3, "overdue": 0, "late_ms": 0, "waiting": ""}
    )
    assert "3 pending" in cluster.run("status")[1]
    assert json.loads(cluster.run("erase", "--label", "ada", "--yes", "--json")[1])["timers"] == 1
    assert [each.name for each in cluster.db.timers("a")] == ["early"]


@pytest.mark.parametrize("options", [(), ("--sort",)], ids=["plain", "sorted"])
def test_an_import_sets_the_timers_of_the_last_export_once(start, options):
    source, target = start(), start(partitions=3)
    binary = NewEvent("Raw", b"\xff\n", b"null", BINARY)
    source.db.append("a", event(), timers=[timer("stays", labels=["x"]), timer("goes"), timer("moves")])
    source.db.append("only timers", [], timers=[Timer("raw", NEVER, binary)])
    source.db.append("deleted", [], timers=[timer("t")])
    source.export()
    if not options:  # a sorted import keeps times, so it cannot be continued after setting timers
        target.load()
        assert pending(target) == pending(source)
    size = source.file.stat().st_size
    source.export()
    assert source.file.stat().st_size == size, "nothing has changed"

    source.db.append("a", [], cancel_timers=["goes"], timers=[timer("moves", 2 * NEVER)])
    source.db.delete("deleted")
    source.export()
    assert "3 timers skipped" in target.load("--skip-timers", *options)
    for again in ((), ("--again",)):
        target.load(*options, *again)
        assert pending(target) == pending(source)
    target.db.append("a", [], cancel_timers=["stays"])
    assert "2 timers set earlier, 1 timer skipped" in target.load(*options)
    assert [each.name for each in target.db.timers("a")] == ["moves"]
    assert target.verify() == []
    source.db.append("a", [], cancel_timers=["stays"])
    assert "3 timers skipped" in source.load(), "its own export must not undo the cancellation"


@pytest.mark.parametrize("selection", [(), ("--tag", "t")], ids=["all", "a tag"])
def test_a_timer_that_fires_during_an_export_fires_once_after_the_import(start, monkeypatch, selection):
    source, target, pending_at = start(), start(), export.pending_at
    timers = source.node._node.parts.participation.member.tasks.timers
    clock, timers._earliest_us = timers._earliest_us, lambda: 0  # nothing fires without a clock
    source.db.append("a{t}", event(), timers=[timer("payment", NOW), timer("other")])
    source.db.append("b{t}", event(), timers=[timer("deleted")])

    async def late(*arguments):
        timers._earliest_us = clock
        wait(lambda: len(source.db.timers("a{t}")) == 1)
        source.db.append("a{t}", event("Not exported"), timers=[timer("not exported")])
        source.db.delete("b{t}")
        return await pending_at(*arguments)

    with monkeypatch.context() as patch:
        patch.setattr(export, "pending_at", late)
        source.export(*selection)
    target.load()
    wait(lambda: [each[:2] for each in pending(target)] == [("a{t}", "other")])
    source.write([line for line in source.lines() if line.get("timer", {}).get("name") == "payment"])
    assert "1 timer skipped" in target.load()
    assert [each.type for each in target.db.stream("a{t}")] == ["Placed", "Due"]


def test_a_continued_import_does_not_bring_back_timers_that_the_cluster_has_removed(start):
    source, target = start(), start()
    for stream in "abc":
        source.db.append(stream, event(), timers=[timer("old", labels=[stream])])
    source.export()
    target.load()
    target.db.erase("a")
    target.db.erase_by_label(["b"])
    target.db.append("c", [], cancel_timers=["old"])
    for stream in "abc":
        source.db.append(stream, [], timers=[timer("new")])
    source.export()
    assert "3 timers set, 3 timers skipped" in target.load()
    assert [each[1] for each in pending(target)] == ["new"] * 3


@pytest.mark.parametrize("others", [0, REQUESTS_MAX], ids=["few timers", "many timers"])
def test_a_repeated_import_changes_nothing_after_many_changes_of_timers(start, others):
    source, target = start(), start()
    fire(source, "a", "fired")
    source.db.append("a", [], timers=[timer(name) for name in ("goes", "beat", *map(str, range(others)))])
    source.export()
    target.load()
    target.db.append("a", [], timers=[timer("fired")])
    target.db.append("a", [], cancel_timers=["goes", "fired"])
    for number in range(REQUESTS_MAX + 2):
        target.db.append("a", [], timers=[timer("beat", data=number)])
    before = pending(target)
    assert "2 timers skipped" in target.load()
    assert pending(target) == before
    assert not has_fired(target, "a", "fired")

    source.db.append("a", [], timers=[timer("new")])
    source.export()
    target.load()
    assert [each for each in pending(target) if each[1] != "new"] == before
    assert len(pending(target)) == len(before) + 1


def test_an_export_without_its_timer_lines_is_refused(start):
    source, target = start(), start()
    source.db.append("a", event(), timers=[timer("t")])
    source.export()
    lines = source.lines()
    source.write([line for line in lines if "timer" not in line])
    assert "--partial" in target.load(status=1)
    events = ({"event": {"type": "T"}}, {"event": {"id": None, "type": "T", "data": 1}})
    for broken in ({"due": "soon"}, {"name": ""}, {"unknown": 1}, *events):
        source.write([{"timer": line["timer"] | broken} for line in lines if "timer" in line])
        assert "line 1" in target.load(status=1)
    assert pending(target) == []


def fire(cluster, stream, name):
    cluster.db.append(stream, event(), timers=[timer(name, NOW)])
    wait(lambda: name not in [each.name for each in cluster.db.timers(stream)])


def has_fired(cluster, stream, name):
    """Cancels the timer, unless it has fired."""
    try:
        cluster.db.append(stream, [], cancel_timers=[name])
    except TimerFired:
        return True
    return False


@pytest.mark.parametrize("options", [(), ("--keep-times",), ("--sort",)], ids=["plain", "times", "sorted"])
def test_an_import_knows_which_timers_have_fired(start, options):
    source, target = start(), start()
    streams = ["stays", "is set again", "is deleted"]
    for stream in streams:
        fire(source, stream, "t")
    source.export()
    target.load(*options)
    assert all(has_fired(target, stream, "t") for stream in streams)

    source.db.append("is set again", event(), timers=[timer("t")], cancel_timers=["other"])
    source.db.append("is set again", event(), cancel_timers=["t"])
    source.db.delete("is deleted")
    fire(source, "later", "t")
    source.export()
    size = source.file.stat().st_size
    source.export()
    assert source.file.stat().st_size == size, "nothing has changed"
    written = [line["ended_timers"]["stream"] for line in source.lines() if "ended_timers" in line]
    assert written.count("stays") == 1
    target.load(*options)
    assert [each for each in (*streams, "later") if has_fired(target, each, "t")] == ["stays", "later"]
    assert target.verify() == []

    target.db.erase("stays")
    target.load("--again", "--skip-deleted", *options)
    assert not has_fired(target, "stays", "t"), "a repeated import must not undo the erasure"


def export_anew(source):
    source.file.unlink(missing_ok=True)
    source.export()
    return source.lines()


@pytest.mark.parametrize("is_new_file", [True, False], ids=["new file", "continued"])
def test_a_later_import_ends_the_timers_that_have_ended_in_the_source(start, is_new_file):
    source, target = start(), start()
    ended = ["cancelled", "fired", "moved, cancelled", "taken over"]
    source.db.append("a", [], timers=list(map(timer, [*ended, "stays"])))
    source.export()
    target.load()
    target.db.append("a", [], timers=[timer("taken over", data="own")])
    source.db.append("a", [], timers=[timer("unrelated"), timer("moved, cancelled", 2 * NEVER)])
    fire(source, "a", "fired")
    source.db.append("a", [], cancel_timers=["cancelled", "moved, cancelled", "taken over"])
    export_anew(source) if is_new_file else source.export()
    for _ in range(2):
        target.load()
        assert [each[1] for each in pending(target)] == ["stays", "taken over", "unrelated"]
    assert [name for name in ended if has_fired(target, "a", name)] == ["fired"]
    assert target.verify() == []

    source.db.append("a", [], cancel_timers=["stays"])
    export_anew(source) if is_new_file else source.export()
    target.load()
    assert [each[1] for each in pending(target)] == ["unrelated"]


REMOVALS = {
    "erased": lambda db, stream: db.erase(stream),
    "deleted": lambda db, stream: db.delete(stream),
    "reopened": lambda db, stream: (db.delete(stream), db.append(stream, event())),
    "forever": lambda db, stream: (db.append(stream, event()), db.delete(stream, forever=True)),
}


@pytest.mark.parametrize("is_new_file", [True, False], ids=["new file", "continued"])
@pytest.mark.parametrize("options", [(), ("--partial",), ("--behind",)], ids=["plain", "partial", "behind"])
def test_a_later_import_ends_the_timers_of_streams_that_the_source_has_removed(start, is_new_file, options):
    source, target = start(), start(partitions=3)
    streams = {f"{how}, {count} events": (how, count) for how in REMOVALS for count in (0, 1)}
    if is_new_file and not options:  # the import stops at deleted events that it cannot identify
        streams = {
            name: (how, count) for name, (how, count) in streams.items() if how == "erased" or not count
        }
    for stream, (_, count) in streams.items():
        source.db.append(stream, [event()][:count], timers=list(map(timer, ["t", "moved", "again"])))
    source.db.append("intact", [], timers=[timer("t")])
    older = export_anew(source)
    target.load(*options)
    for stream, (how, _) in streams.items():
        source.db.append(stream, [], timers=[timer("moved", 2 * NEVER)])
        REMOVALS[how](source.db, stream)
        if how != "forever":
            source.db.append(stream, [], timers=[timer("again", data="new")])
    for _ in range(2):
        export_anew(source) if is_new_file else source.export()
        target.load(*options)
        assert pending(target) == pending(source)
    newer = source.file.read_bytes()  # with the padding of erased lines, which the mark counts
    source.write(older)
    target.load("--again", "--skip-deleted", *options)
    assert pending(target) == pending(source), "an older export changes nothing"

    source.file.write_bytes(newer)
    for stream in {each[0] for each in pending(source)}:
        source.db.erase(stream)
    export_anew(source) if is_new_file else source.export()
    target.load(*options)
    assert pending(target) == []
    assert target.verify() == []


@pytest.mark.parametrize(
    ("exported", "imported"), [(("--type", "Due"), ()), ((), ("--sort",))], ids=["a type", "sorted"]
)
def test_an_imported_erasure_ends_as_many_timers_as_a_stream_can_have(start, exported, imported):
    source, target = start(), start()
    source.db.append("a", [], timers=[timer(str(number)) for number in range(TIMERS_MAX)])
    for count in (TIMERS_MAX, 0):
        source.file.unlink(missing_ok=True)
        source.export(*exported)
        target.load(*imported)
        assert len(pending(target)) == count
        source.db.erase("a")


@pytest.mark.parametrize("is_new_file", [True, False], ids=["new file", "continued"])
def test_an_imported_erasure_spares_the_timers_that_the_cluster_has_set(start, is_new_file):
    source, target, due = start(), start(), datetime(2300, 1, 1, tzinfo=UTC)
    source.db.append("a", event(), timers=[timer(name, due) for name in ("before", "after", "goes")])
    source.export()
    target.load()
    target.db.append("a", [], timers=[timer("before", due)])
    source.db.erase("a")
    export_anew(source) if is_new_file else source.export()
    target.load()
    assert [each[1] for each in pending(target)] == ["before"]
    target.db.append("a", [], timers=[timer("after", due)])
    own = pending(target)
    target.load()
    target.load("--again")
    source.db.append("a", [], timers=[timer("unexported")])
    source.db.erase("a")
    export_anew(source) if is_new_file else source.export()
    target.load()
    assert pending(target) == own


def test_an_imported_erasure_spares_the_timers_of_another_source(start):
    first, second, target = start(), start(), start()
    for name, source in (("first", first), ("second", second)):
        source.db.append("a", [], timers=[timer(name)])
        export_anew(source)
        target.load()
    second.db.erase("a")
    export_anew(second)
    target.load()
    assert [each[1] for each in pending(target)] == ["first"]


def test_an_erasure_during_an_export_ends_the_timers_of_an_earlier_import(start, monkeypatch):
    source, target, pending_at = start(), start(), export.pending_at
    source.db.append("a", event(), timers=[timer(str(number)) for number in range(HISTORY_MAX + 1)])
    source.export()
    target.load()

    async def late(*arguments):
        source.db.erase("a")
        return await pending_at(*arguments)

    monkeypatch.setattr(export, "pending_at", late)
    export_anew(source)
    target.load()
    assert pending(target) == []


def test_a_new_export_of_an_erased_stream_forgets_its_fired_timers(start):
    source, target = start(), start()
    fire(source, "a", "t")
    for is_known in (True, False):
        export_anew(source)
        target.load()
        assert has_fired(target, "a", "t") == is_known
        source.db.erase("a")


@pytest.mark.parametrize("is_erased", [False, True], ids=["cancelled", "erased"])
def test_the_copy_of_a_copy_of_a_timer_ends_with_its_source(start, is_erased):
    first, second, third = start(), start(), start()
    count = HISTORY_MAX + 1 if is_erased else 1
    first.db.append("a", [], timers=[timer(str(number)) for number in range(count)])
    for expected in (count, 0):
        for source, target in ((first, second), (second, third)):
            export_anew(source)
            target.load()
            assert len(pending(target)) == expected
        first.db.erase("a") if is_erased else first.db.append("a", [], cancel_timers=["0"])


@pytest.mark.parametrize("count", [1, TIMERS_MAX], ids=["one timer", "more than the history holds"])
def test_an_older_export_revives_no_timer_after_a_newer_one(start, count):
    source, target = start(), start(partitions=3)
    timers = [timer(str(number)) for number in range(count)]
    changes = {
        "cancelled": lambda stream: source.db.append(stream, [], cancel_timers=[t.name for t in timers]),
        "moved": lambda stream: source.db.append(
            stream, [], timers=[t._replace(due=2 * NEVER) for t in timers]
        ),
        "set again": lambda stream: (
            source.db.delete(stream),
            source.db.append(stream, [], timers=timers[:1]),
        ),
        "erased": source.db.erase,
        "unchanged": lambda stream: None,
    }
    for stream in changes:
        source.db.append(stream, [], timers=timers)
    older = export_anew(source)
    for stream, change in changes.items():
        change(stream)
    newer = export_anew(source)
    for lines in (newer, older, older, newer):
        source.write(lines)
        said = target.load()
        assert pending(target) == pending(source)
        assert (f"{4 * count:,} timers skipped because the store has a later state" in said) == (
            lines is older
        )
    assert target.verify() == []


def test_an_older_export_sets_the_pending_timers_that_a_filter_has_left_out_of_a_newer_one(start):
    source, target = start(), start()
    source.db.append("a", [], timers=[timer("stays"), timer("goes"), timer("moves")])
    older = export_anew(source)
    source.db.append("a", [], cancel_timers=["goes"], timers=[timer("moves", 2 * NEVER)])
    source.file.unlink()
    source.export("--type", "Another")
    target.load()
    source.write(older)
    assert "1 timer set, 2 timers skipped" in target.load()
    assert [each.name for each in target.db.timers("a")] == ["stays"]
    source.db.append("a", [], cancel_timers=["stays"])
    export_anew(source)
    target.load()
    assert pending(target) == pending(source)


def test_an_export_that_precedes_an_erasure_during_another_one_revives_no_timer(start, monkeypatch):
    source, target, pending_at = start(), start(), export.pending_at
    source.db.append("a", [], timers=[timer("t")])
    older = export_anew(source)

    async def late(client, *arguments):
        found = await pending_at(client, *arguments)
        await client.erase("a")
        return found

    monkeypatch.setattr(export, "pending_at", late)
    export_anew(source)
    target.load()
    source.write(older)
    target.load()
    assert pending(target) == []


def test_the_export_of_another_source_is_not_older(start):
    first, second, target = start(), start(), start()
    for source, name in ((first, "first"), (second, "second")):
        source.db.append("a", [], timers=[timer(name)])
    for source in (second, first):
        export_anew(source)
        target.load()
    assert {each.name for each in target.db.timers("a")} == {"first", "second"}


def test_an_older_export_revives_no_timer_that_has_moved_more_often_than_a_stream_remembers(start):
    source, target = start(), start()
    source.db.append("a", [], timers=[timer("t")])
    older = export_anew(source)
    for _ in range(HISTORY_MAX + 2):
        source.db.append("a", [], timers=[timer("t", 2 * NEVER)])
    for lines in (export_anew(source), older):
        source.write(lines)
        target.load()
        assert pending(target) == pending(source)


def test_an_older_continued_export_does_not_cancel_an_equal_later_timer(start):
    source, target, due = start(), start(), datetime(2300, 1, 1, tzinfo=UTC)
    source.db.append("a", [], timers=[timer("t", due)])
    source.export()
    source.db.append("a", [], cancel_timers=["t"])
    source.export()
    older = source.lines()
    source.db.append("a", [], timers=[timer("t", due)])
    for lines in (export_anew(source), older):
        source.write(lines)
        target.load()
        assert pending(target) == pending(source) != []


def copy(source, target):
    export_anew(source)
    target.load()


@pytest.mark.parametrize("changer", range(3), ids=["the source", "its copy", "the copy of that"])
def test_a_timer_that_has_ended_in_a_chain_of_clusters_stays_ended_in_each(start, changer):
    chain = start(), start(), start()
    chain[0].db.append("a", [], timers=[timer("stays"), timer("goes"), timer("moves")])
    older = export_anew(chain[0])
    for number, cluster in enumerate(chain):
        if number == changer:
            cluster.db.append("a", [], cancel_timers=["goes"], timers=[timer("moves", 2 * NEVER)])
        copy(cluster, chain[(number + 1) % 3])
    expected = pending(chain[changer])
    assert [each[1] for each in expected] == ["moves", "stays"]
    copy(chain[0], chain[1])
    for cluster in chain:
        cluster.write(older)
        cluster.load()
        assert pending(cluster) == expected
        assert cluster.verify() == []


async def test_a_restored_cluster_takes_only_the_later_changes_of_timers_from_an_export(tmp_path, capsys):
    site, older, newer = Site(tmp_path, capsys), tmp_path / "older", tmp_path / "newer"

    async def run(*arguments):
        command = sys.executable, "-m", "allsource", *arguments
        await asyncio.to_thread(subprocess.run, command, check=True, timeout=DEADLINE_S)

    async with running(load_settings(site.old)) as site.nodes, site.nodes.client() as client:
        await client.append("a", [], timers=list(map(timer, ["stays", "goes", "moves", "goes later"])))
        await run("export", older, "--config", site.old)
        await client.append("a", [], cancel_timers=["goes"], timers=[timer("moves", 2 * NEVER)])
        await site.backup()
        at_backup = await client.timers("a")
        await client.append("a", [], cancel_timers=["goes later"], timers=[timer("new")])
        await run("export", newer, "--config", site.old)
    assert site.restore()[0] == 0
    async with running(load_settings(site.new)) as nodes, nodes.client() as client:
        await run("import", older, "--new-times", "--config", site.new)
        assert await client.timers("a") == at_backup
        await run("import", newer, "--new-times", "--config", site.new)
        assert await names(client, "a") == ["stays", "new", "moves"]


@pytest.mark.parametrize("case", ["own export", "continued", "spared", "copy", "export of a copy"])
def test_undelete_names_the_timers_that_stay_cancelled_and_they_can_be_set_again(start, case):
    source, target = start(), start()
    source.db.append("a", event(), timers=[timer("t", labels=["ada"])])
    copy(source, target)
    before, cluster = pending(source), target if case in ("copy", "spared") else source
    (target if case == "copy" else source).db.delete("a")
    if case in ("continued", "spared"):
        source.export()
    elif case == "export of a copy":
        export_anew(target)
    for _ in range(2):
        said = cluster.load("--undelete")
        assert "a: 1 timer stays cancelled" in said
        assert "set earlier" not in said
        assert (len(cluster.data("a")), pending(cluster)) == (1, [])
    (line,) = [line["timer"] for line in source.lines() if "timer" in line]
    del line["stream"], line["event"]["id"]
    assert cluster.run("append", "a", "--no-event", "--timer", json.dumps(line))[0] == 0
    assert "stays cancelled" not in cluster.load("--undelete")
    assert pending(cluster) == before


def test_an_export_that_is_cut_before_its_timers_cancels_none(start):
    source, target = start(), start()
    source.db.append("a", event(), timers=[timer("stays"), timer("goes")])
    copy(source, target)
    source.db.append("a", event())
    source.export()
    lines = source.lines()
    source.write(lines[: max(at for at, line in enumerate(lines) if "stream" in line) + 1])
    target.load("--partial")
    assert pending(target) == pending(source)
    source.write(lines)
    source.db.append("a", [], cancel_timers=["goes"])
    source.export()
    assert "1 timer ended" in target.load()
    assert pending(target) == pending(source)


def test_a_timer_does_not_fire_again_if_the_event_of_its_copy_is_stored(start):
    source, middle, target = start(), start(), start()
    source.node._node.parts.participation.member.tasks.timers._earliest_us = lambda: 0  # nothing fires
    source.db.append("a", [], timers=[timer("t", NOW)])
    middle.db.append("a", [], timers=[timer("other")])
    copy(source, middle)
    wait(lambda: len(pending(middle)) == 1)
    export_anew(middle)
    target.load("--skip-timers")
    export_anew(source)
    assert "1 timer skipped" in target.load()
    assert (pending(target), len(target.data("a"))) == ([], 1)


def as_of_release_0_4(lines):
    return [
        {key: value for key, value in line.items() if not key.startswith("ended_timers")}
        for line in lines
        if "ended_timers" not in line
    ]


def test_an_export_that_cannot_be_dated_sets_no_timer_after_another_one(start):
    source, target = start(), start()
    source.db.append("a", event(), timers=[timer("t")])
    older = as_of_release_0_4(export_anew(source))
    source.db.append("a", [], cancel_timers=["t"])
    for _ in range(HISTORY_MAX):
        source.db.append("a", [], timers=[timer("other")])
    source.db.append("a", [], cancel_timers=["other"])
    copy(source, target)
    source.write(older)
    assert "--skip-timers" in target.load(status=1)
    target.load("--skip-timers")
    assert pending(target) == []


@pytest.mark.parametrize("is_old", [True, False], ids=["of release 0.4", "without timers"])
def test_an_older_export_sets_no_timer_whose_event_a_later_one_has_brought(start, is_old):
    source, target = start(), start()
    timers = source.node._node.parts.participation.member.tasks.timers
    clock, timers._earliest_us = timers._earliest_us, lambda: 0  # nothing fires without a clock
    source.db.append("a", event(), timers=[timer("t", NOW), timer("u", NOW), timer("stays")])
    older = export_anew(source)
    timers._earliest_us = clock
    wait(lambda: len(pending(source)) == 1)
    newer = export_anew(source)
    source.write(as_of_release_0_4(newer) if is_old else newer)
    target.load(*([] if is_old else ["--skip-timers"]))
    source.write(as_of_release_0_4(older) if is_old else older)
    assert "2 timers skipped because the store has a later state" in target.load()
    assert (pending(target), target.state("a")) == (pending(source), source.state("a"))


def test_an_older_or_filtered_export_cancels_no_timer(start):
    source, target = start(), start()
    source.db.append("a", [], timers=[timer("t")])
    source.db.append("a", [], cancel_timers=["t"])
    older = export_anew(source)
    source.db.append("a", [], timers=[timer("t")])
    newer = export_anew(source)
    target.load()
    source.write(older)
    target.load()
    source.write([line for line in newer if "timer" not in line])
    target.load("--partial")
    assert len(pending(target)) == 1


@pytest.mark.parametrize("is_new_file", [True, False], ids=["new file", "continued"])
@pytest.mark.parametrize("change", ["cancel", "cancel long ago", "erase"])
def test_a_later_import_does_not_mark_a_name_as_fired_again(start, change, is_new_file):
    source, target = start(), start()
    fire(source, "a", "t")
    source.export()
    target.load()
    target.db.append("a", [], timers=[timer("t")])
    target.db.erase("a") if change == "erase" else target.db.append("a", [], cancel_timers=["t"])
    if change == "cancel long ago":
        target.db.append("a", [], timers=[timer(str(number)) for number in range(REQUESTS_MAX + 1)])
    source.db.append("a", [], timers=[timer("other")])
    export_anew(source) if is_new_file else source.export()
    target.load()
    assert not has_fired(target, "a", "t")

    fire(source, "a", "t")
    source.export()
    target.load()
    assert has_fired(target, "a", "t"), "that is a new timer"


def test_a_deletion_during_an_export_forgets_the_fired_timers(start, monkeypatch):
    source, target, pending_at = start(), start(), export.pending_at
    fire(source, "a", "t")

    async def late(*arguments):
        source.db.delete("a")
        return await pending_at(*arguments)

    monkeypatch.setattr(export, "pending_at", late)
    source.export()
    target.load()
    assert not has_fired(target, "a", "t")


async def handle_batch(cluster, stream, events, timers):
    async with cluster.node.client() as client:
        with batch_handler():
            await client.append(stream, events, timers=timers)


def test_a_batch_that_is_handled_again_after_an_import_revives_no_timer(start):
    source, target = start(), start()
    timers = {"fired": timer("t", NOW), "cancelled": timer("t")}
    outputs = {stream: [event()] for stream in timers}
    for stream, events in outputs.items():
        asyncio.run(handle_batch(source, stream, events, [timers[stream]]))
    source.db.append("cancelled", [], cancel_timers=["t"])
    wait(lambda: not pending(source))
    source.export()
    target.load()
    for stream, events in outputs.items():
        for batch in (events, [*events, event()]):
            asyncio.run(handle_batch(target, stream, batch, [timers[stream]]))
            assert pending(target) == []
    assert [each.type for each in target.db.stream("fired")].count("Due") == 1


@pytest.mark.parametrize("count", [1, TIMERS_MAX])
def test_a_timer_that_was_pending_keeps_its_identity_in_each_import(start, count):
    source, timers, first = start(), [timer(str(number)) for number in range(count)], event()
    asyncio.run(handle_batch(source, "a", [first], timers))
    for target in (start(), start()):
        source.file.unlink(missing_ok=True)
        source.export()
        target.load()
        before = target.db.timers("a")
        assert len(before) == count
        asyncio.run(handle_batch(target, "a", [first, event()], timers))
        assert target.db.timers("a") == before
        source = target


@pytest.mark.parametrize("removal", ["erase", "delete"])
def test_an_import_knows_the_timers_that_a_deletion_has_removed(start, removal):
    source, target, old = start(), start(), timer("old")
    source.db.append("a", event(), timers=[old])
    getattr(source.db, removal)("a")
    source.export()
    target.load()
    asyncio.run(handle_batch(target, "a", [], [old, timer("new")]))
    assert [each[1] for each in pending(target)] == ["new"]


def test_a_pending_timer_that_an_export_leaves_out_can_be_set_after_the_import(start):
    source, target, timers = start(), start(), [timer("t")]
    source.db.append("a", event(), timers=timers)
    source.export("--type", "Placed")
    target.load()
    asyncio.run(handle_batch(target, "a", [], timers))
    assert [each[1] for each in pending(target)] == ["t"]


def test_an_export_without_its_ended_timers_is_refused(start):
    source, target = start(), start()
    fire(source, "a", "t")
    source.export()
    lines = source.lines()
    source.write([line for line in lines if "ended_timers" not in line])
    assert "--partial" in target.load(status=1)
    (ended,) = (line["ended_timers"] for line in lines if "ended_timers" in line)
    for broken in ({"stream": "$a"}, {"fired": ["AAAA"]}, {"history": ended["fired"]}, {"unknown": 1}):
        source.write([{"ended_timers": ended | broken}])
        assert "line 1" in target.load(status=1)
    assert not has_fired(target, "a", "t")


def test_a_parquet_export_says_that_it_leaves_timers_out(start, tmp_path):
    pytest.importorskip("pyarrow")
    source = start()
    source.db.append("a", event(), timers=[timer("t")])
    assert "1 pending timer left out" in source.run("export", tmp_path / "out", "--format", "parquet")[1]


async def test_a_restore_brings_back_the_timers_of_its_time(tmp_path, capsys):
    site = Site(tmp_path, capsys)
    async with running(load_settings(site.old)) as site.nodes, site.nodes.client() as client:
        placed = await client.append("a", event(), timers=[timer("payment", NOW), timer("cancelled")])
        await after_firing(client, "a", "cancelled")
        await client.append("a", event("Paid"), cancel_timers=["cancelled"], timers=[timer("new")])
        site.scavenge(window_has_passed=False)  # it removes the count of that time, but not the records
        await site.backup()
    for options, count, remaining in (
        ((), 1, "new"),
        (("--until", rfc3339(placed.timestamp_us)), 2, "cancelled"),
    ):
        status, said = site.restore(*options)
        assert (status, said["pending_timers"]) == (0, count)
        assert site.command("verify", "--data-dir", site.new.parent / "n1")[0] == 0
        async with running(load_settings(site.new)) as nodes, nodes.client() as client:
            await client.resume_retention()
            assert [each.type for each in await after_firing(client, "a", remaining)].count("Due") == 1
            with pytest.raises(TimerFired):
                await client.append("a", [], cancel_timers=["payment"])
            await nodes.shows("n1", lambda view: view["timers"]["pending"] == 1)
            assert await names(client, "a") == [remaining]


async def test_a_restore_refuses_to_revive_a_timer_whose_cancellation_was_scavenged(tmp_path, capsys):
    site = Site(tmp_path, capsys)
    async with running(load_settings(site.old)) as site.nodes, site.nodes.client() as client:
        for stream in ("paid{t}", "open{t}"):
            await client.append(stream, event(), timers=[timer("payment")])
        await site.backup()
        await client.append("open{t}", event(), timers=[timer("reminder")])
        paid = await client.append("paid{t}", event("Paid"), cancel_timers=["payment"])
        await client.append("paid{t}", event(), timers=[timer("payment")])  # its history has only this one
        await client.append("open{t}", event(), timers=[timer("review")])
        site.scavenge()
        await site.backup()
    until = "--until", rfc3339(paid.timestamp_us)
    status, said = site.restore(*until)
    assert (status, "timers of 'paid{t}' may" in str(said)) == (2, True), said
    assert not (site.new.parent / "n1").exists()
    for options, count in (((), 4), ((*until, "--revive-timers"), 3)):
        status, said = site.restore(*options)
        assert (status, said["pending_timers"]) == (0, count)


async def test_a_restore_works_out_the_timers_whose_records_were_scavenged(tmp_path, capsys):
    site, soon = Site(tmp_path, capsys), timedelta(seconds=2)
    async with running(load_settings(site.old)) as site.nodes, site.nodes.client() as client:
        copied = ["stays", "cancelled", "cancelled later", "replaced", "replaced, cancelled later"]
        await client.append("a{t}", event(), timers=list(map(timer, copied)))
        await client.append("b{t}", event(), timers=[timer("fired", soon)])
        await site.backup()
        new = [timer(name, data="new") for name in ("replaced", "replaced, cancelled later", "set")]
        await client.append("a{t}", event(), timers=new, cancel_timers=["cancelled"])
        await client.append("c{t}", event(), timers=[timer("fired", NOW), timer("set")])
        await after_firing(client, "b{t}")
        await after_firing(client, "c{t}", "set")
        point = await client.append("a{t}", event("Last"))
        expected = [each async for each in client.scan_timers() if each.name != "replaced, cancelled later"]
        await client.append("a{t}", event(), cancel_timers=["cancelled later", "replaced, cancelled later"])
        await client.append("b{t}", event(), timers=[timer("fired")])
        for stream in ("a{t}", "b{t}", "c{t}"):
            await client.append(stream, event(), timers=[timer("too late")])
        site.scavenge()
        await site.backup()
    status, said = site.restore("--until", rfc3339(point.timestamp_us))
    assert status == 0, said
    assert said["pending_timers"] == len(expected) == 5
    assert site.command("verify", "--data-dir", site.new.parent / "n1")[0] == 0
    async with running(load_settings(site.new)) as nodes, nodes.client() as client:
        assert sorted([each async for each in client.scan_timers()]) == sorted(expected)
        await nodes.shows("n1", lambda view: view["timers"]["pending"] == len(expected))
        for stream in ("b{t}", "c{t}"):
            with pytest.raises(TimerFired):
                await client.append(stream, [], cancel_timers=["fired"])
        await client.append("c{t}", [], timers=[timer("fired", NOW)])
        await nodes.shows("n1", lambda view: "suspended" in view["timers"].get("waiting", ""))
        await client.resume_retention()
        assert [each.type for each in await after_firing(client, "c{t}", "set")].count("Due") == 2


async def test_a_timer_fires_after_a_restore_has_worked_it_out(tmp_path, capsys):
    site = Site(tmp_path, capsys)
    async with running(load_settings(site.old)) as site.nodes, site.nodes.client() as client:
        placed = await client.append("a", event(), timers=[timer("payment", timedelta(seconds=5))])
        await client.append("a", event(), timers=[timer("later")])
        site.scavenge()
        await site.backup()
        is_copied = "payment" in await names(client, "a")
    assert site.restore("--until", rfc3339(placed.timestamp_us))[0] == 0
    async with running(load_settings(site.new)) as nodes, nodes.client() as client:
        await client.resume_retention()
        types = [each.type for each in await after_firing(client, "a")]
        assert types == ["Placed", "Due"] or not is_copied


@pytest.mark.parametrize("between", [0, 2], ids=["same version", "other version"])
@pytest.mark.parametrize("selection", [(), ("--from", "2020-01-01")], ids=str)
def test_a_timer_that_fires_in_both_clusters_is_stored_once(start, selection, between):
    source, target = start(), start()
    timers = source.node._node.parts.participation.member.tasks.timers
    clock, timers._earliest_us = timers._earliest_us, lambda: 0  # nothing fires without a clock
    source.db.append("a", event(), timers=[timer("t", NOW)])
    source.export(*selection)
    target.load()
    wait(lambda: not pending(target))
    for number in range(between):  # these ids differ only in their last byte
        source.db.append("a", NewEvent.json("Own", id=b"\x88" * 15 + bytes([number])))
    timers._earliest_us = clock
    wait(lambda: not pending(source))
    for options in ((), (), ("--again",)):
        source.add("a", 1)
        source.export(*selection)
        target.load(*options, *(["--behind"] if between and not selection else []))
        ids = [sorted(each.id for each in cluster.db.stream("a")) for cluster in (source, target)]
        assert ids[0] == ids[1]


def test_two_exported_timers_cannot_have_one_event_id(start):
    source, target = start(), start()
    source.db.append("a", [], timers=[timer("one"), timer("two")])
    lines = export_anew(source)
    one, two = [line["timer"] for line in lines if "timer" in line]
    two["event"] = one["event"]
    source.write(lines)
    target.load(status=1)
    assert len(pending(target)) == 1


def test_the_advice_for_unidentified_events_keeps_the_timers(start):
    source, target = start(), start()
    target.add("a", 0)
    target.db.append("a", [], timers=[timer("own")])
    source.add("a", 1, 2)
    source.db.truncate("a", 3)
    source.export()
    _, *command = target.load(status=1).split("`")[1].split()
    assert target.run(*command, "--yes")[0] == 0
    target.load()
    assert (target.state("a"), len(pending(target))) == (source.state("a"), 1)


@pytest.mark.parametrize(
    "options", [(), ("--unordered",), ("--behind",), ("--sort", "--new-times")], ids=str
)
def test_a_deletion_that_is_applied_late_spares_the_timers_that_follow_it(start, options):
    source, target = start(), start()
    source.db.append("a", event(), timers=[timer("before")])
    copy(source, target)
    source.db.delete("a")
    source.db.append("a", [], timers=[timer("after")])
    source.export()
    target.load("--undelete")
    target.db.append("a", [], timers=[timer("own")])
    target.load(*options)
    assert (target.state("a"), pending(target)) == (source.state("a"), pending(source))


@pytest.mark.parametrize(
    "exporting", [export_anew, lambda source: source.export()], ids=["new", "continued"]
)
def test_an_erasure_forgets_a_fired_timer_that_was_imported_while_pending(start, exporting):
    source, target = start(), start()
    source.db.append("a", event(), timers=[timer("t")])
    copy(source, target)
    fire(source, "a", "t")
    exporting(source)
    target.load()
    assert has_fired(target, "a", "t")
    source.db.erase("a")
    exporting(source)
    target.load()
    assert not has_fired(target, "a", "t")


def test_timers_of_two_streams_cannot_have_one_event_id(start):
    source, target = start(), start()
    for stream in ("{a}1", "{a}2"):
        source.db.append(stream, [], timers=[timer("t")])
    lines = export_anew(source)
    one, two = [line["timer"] for line in lines if "timer" in line]
    two["event"] = one["event"]
    source.write(lines)
    assert "new id" in target.load(status=1)
    assert pending(target) == []


@pytest.mark.parametrize("partitions", [1, 4])
def test_a_group_sets_no_forgotten_timer_again_after_an_import(start, partitions):
    source, target, count = start(1), start(partitions), HISTORY_MAX + 20

    async def timers_seen_in(cluster):
        async with cluster.node.client() as client:
            handler, seen = Handler(client, "", is_batch=False), set()
            handler.stream = "watchdog"
            async for beat in client.stream("beats"):
                handler.partition = beat.partition
                await handler.deliver([[beat]])
                seen.update(await handler.pending())
            return seen

    for size in (count - 10, 10):
        source.db.append("beats", [NewEvent.json(OPEN) for _ in range(size)])
    asyncio.run(timers_seen_in(source))
    source.db.append("beats", NewEvent.json(OPEN))
    source.export()
    target.load()
    assert asyncio.run(timers_seen_in(target)) == {count, count + 1}
