"""`export` and `import` keep the versions and the deletions of each stream."""

import json
import os
import random
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from itertools import product
from uuid import UUID

import pytest

from allsource import AccessDenied, BlockingClient, NewEvent, RetentionPolicy, Timer
from allsource.cli.event_text import records
from allsource.cli.transfer.destination import Destination
from allsource.cli.transfer.importer import importing, piped
from allsource.cli.transfer.stream_state import stream_marks
from allsource.storage.model.partition import deletions_stream
from tests.node.users import grant, token_of
from tests.support.transfers import in_database
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.long


@pytest.fixture
def source(start):
    return start()


@pytest.fixture
def target(start):
    return start(3)


def plain(*numbers):
    return [{"stream": "s", "type": "T", "data": number} for number in numbers]


def as_74fe1e89_writes(lines):
    header, *rest = lines
    kept = [one for one in rest if not {"deletion", "deleted_events"} & one.keys()]
    old = [{key: one[key] for key in ("cursor", "count")} if "cursor" in one else one for one in kept]
    return [{**header, "whole_streams": False}, *old]


# -- the deletions of the source


@pytest.mark.parametrize("rounds", [4, 12])
def test_alternating_erasures_and_truncations_take_four_lines(source, target, rounds):
    source.add("s", *range(1, 41))
    source.export()
    before_the_erasures = source.lines()
    target.load()
    erased = [3 * number for number in range(1, rounds + 1)]
    for version in erased:
        source.db.erase("s", [version])
        source.db.truncate("s", before=2 * version // 3 + 1)
    source.export()
    assert sum("deletion" in line for line in source.lines()) == 4
    target.load()
    assert target.state("s") == source.state("s")
    target.write(before_the_erasures)
    target.load("--undelete", "--undelete-unverified")
    assert {each.json() for each in target.db.stream("s") if each.data} == set(range(1, 41)) - set(erased)


@pytest.mark.parametrize("before", [1, 2])
def test_behind_records_an_erasure_of_the_versions_that_it_skips(source, target, before):
    source.add("s", 1, 2, 3, 4)
    source.export()
    before_the_erasure = source.lines()
    source.db.truncate("s", before=before)
    source.db.erase("s", [3])
    source.db.delete("s")
    source.file.unlink()
    source.export()
    target.load("--behind")
    target.write(before_the_erasure)
    assert "--undelete-unverified" in target.load("--undelete", status=1)
    assert target.state("s") == 4


def test_a_filtered_export_has_a_line_for_each_erasure(source):
    source.add("s", *range(1, 10))
    for version in range(1, 6):
        source.db.erase("s", [version])
        source.db.truncate("s", before=version + 1)
    source.export("--type", "T")
    erased = [line["deletion"].get("erased") for line in source.lines() if "deletion" in line]
    assert erased == [*([[version, version]] for version in range(1, 6)), None]


def test_a_merged_erasure_of_a_copy_protects_its_original(source, target):
    source.add("s", 1, 2, 3)
    source.export()
    before_the_erasure = source.lines()
    source.db.truncate("s", before=2)
    source.load("--undelete")
    source.db.erase("s", [3])
    source.db.erase("s", [4])  # the copy of version 1
    source.db.truncate("s", before=3)
    source.export()
    target.load()
    target.db.delete("s")
    target.write(before_the_erasure)
    assert "--undelete-unverified" in target.load("--undelete", status=1)


@pytest.mark.parametrize(
    ("seed", "exporting", "importing"),
    [
        (1, (), ()),
        (2, (), ("--again",)),
        (3, ("--tag", "t"), ()),
        (4, ("--prefix", "{t}"), ("--behind",)),
        (5, (), ("--keep-times",)),
    ],
)
def test_a_copy_follows_its_source(start, seed, exporting, importing):
    print(f"seed {seed}")
    drawn, streams = random.Random(seed), [f"{{t}}{number}" for number in range(6)]
    source, follower, late = start(), start(window_ms=seed % 2 * 86_400_000), start()
    source.add("other", 0)
    for _ in range(8):
        for stream in drawn.choices(streams, k=10):
            change(source, stream, drawn)
        source.export(*exporting)
        follower.load(*importing)
        assert list(map(follower.state, streams)) == list(map(source.state, streams))
    late.load(*importing)
    for copy in (follower, late):
        printed = copy.load(*importing)
        assert (printed.startswith("0 events imported"), "applied" in printed) == (True, False)
        assert list(map(copy.state, streams)) == list(map(source.state, streams))
        assert copy.verify() == []


@pytest.mark.postgres
@pytest.mark.parametrize(("seed", "importing"), [(1, ()), (2, ("--keep-times",))])
def test_a_database_passes_on_what_it_imports(start, postgres_url, tmp_path, capsys, seed, importing):
    print(f"seed {seed}")
    drawn, streams = random.Random(seed), ["{t}0", "{t}1", "a", "b", "c"]
    source, last, gone = start(), start(), NewEvent.json("T", 0)
    source.db.append("{t}gone", gone)
    source.db.delete("{t}gone")
    with in_database(postgres_url, tmp_path, capsys) as database:
        for left in (2, 1, 0):
            for stream in drawn.choices(streams, k=15):
                change(source, stream, drawn)
            if not left:
                source.db.append("timed", [], timers=[Timer("t", timedelta(days=1), NewEvent.json("T", 1))])
            source.export()
            database.file, last.file = source.file, tmp_path / "second"
            database.load(*importing)
            assert database.load(*importing).startswith("0 events imported")
            database.file = last.file
            database.export()
            last.load()
        for copy in (database, last):
            assert list(map(copy.state, streams)) == list(map(source.state, streams))
            assert copy.db.append("{t}gone", gone).duplicate
            assert [timer.due for timer in copy.db.timers("timed")] == [source.db.timers("timed")[0].due]
            assert copy.verify() == []
        database.write([row | {"id": str(UUID(int=row["data"]))} for row in plain(1, 2)])
        assert "will forget the ids" not in database.load()
        assert database.data("s") == {1: 1, 2: 2}


def change(cluster, stream, drawn):
    state, action = cluster.state(stream), drawn.random()
    if state == "forever":
        return
    if not isinstance(state, tuple) or action < 0.5:
        cluster.add(stream, *range(drawn.randint(1, 4)))
    elif action < 0.7:
        cluster.db.truncate(stream, drawn.randint(1, state[0] + 1))
    elif action < 0.85:
        cluster.db.erase(stream, [drawn.randint(1, state[0])])
    else:
        cluster.db.delete(stream, forever=action > 0.98)


def test_a_billion_truncated_versions_take_no_room_and_reach_no_subscriber(source, target):
    first = 10**9 + 1
    source.add("{t}s", 1, 2)
    source.db.truncate("{t}s", 2)
    source.export()
    lines = source.lines()
    lines[3]["version"] = lines[4]["deletion"]["first_version"] = first
    source.write(lines)
    assert target.load() == "1 event imported, deletions applied to 1 stream"
    info = target.db.stream_info("{t}s")
    assert (info.first_version, target.data("{t}s")) == (first, {first: 2})
    (event,) = target.db.scan()
    assert (event.position, target.db.read_tag("t").events) == (4, [event])
    for selection in ({}, {"stream": "{t}s"}, {"tag": "t"}):
        with target.db.subscribe(**selection) as events:
            assert next(iter(events)) == event
    assert target.db.append("{t}s", NewEvent.json("T"), first).streams[0].last_version == first + 1


@pytest.mark.parametrize("is_continued", [False, True])
def test_archived_erasures_reach_a_copy_that_has_the_data(source, target, is_continued):
    source.add("s", *range(6000))
    source.export()
    target.load()
    for first in (1, 3, 5):
        source.db.erase("s", range(first, 6000, 6))
        if is_continued:
            source.export()
    source.export()
    target.load()
    assert target.data("s") == source.data("s")
    assert list(target.data("s").values()).count(None) == 3000
    assert target.verify() == []


def test_a_stream_that_was_deleted_forever_stays_so(source, target):
    source.add("s", 1)
    source.db.delete("s", forever=True)
    assert "deletions of 1 stream exported" in source.export()
    assert "deletions" not in source.export()
    target.load("--undelete")
    assert target.state("s") == "forever"


def test_an_export_of_74fe1e89_keeps_its_versions_and_gets_its_deletions_when_continued(source, target):
    for stream in ("s", "gone"):
        source.add(stream, 1, 2, 3)
    source.db.truncate("s", 2)
    source.export()
    source.add("s", 4, 5)
    source.db.truncate("s", 5)
    source.db.delete("gone")
    source.export()
    source.write(as_74fe1e89_writes(source.lines()))
    target.load()
    assert (target.state("s"), target.data("gone")) == (source.state("s"), {1: 1, 2: 2, 3: 3})
    source.export()
    target.load()
    assert target.state("gone") == source.state("gone") == 3


@pytest.mark.parametrize("removed", ['"version":2', '"deletion":'])
def test_a_removed_line_is_not_a_deletion(source, target, removed):
    source.add("s", 1)
    source.export()
    target.load()
    source.add("s", 2, 3)
    source.db.erase("s", [3])
    source.export()
    source.file.write_text(
        "".join(one for one in source.file.read_text().splitlines(True) if removed not in one)
    )
    assert "--partial" in target.load(status=1)
    assert target.data("s")[1] == 1


@pytest.mark.parametrize("own", [1, 2, 5])
@pytest.mark.parametrize("first_version", [1, 3, 4])
def test_the_own_events_of_a_stream_are_neither_merged_nor_deleted(source, target, own, first_version):
    source.add("s", 1, 2, 3)
    source.db.truncate("s", first_version)
    source.export()
    target.add("s", *["own"] * own)
    assert "--behind" in target.load(status=1)
    assert list(target.data("s").values()) == ["own"] * own
    for _ in range(2):
        target.load("--behind")
        assert list(target.data("s").values()) == ["own"] * own + [*range(first_version, 4)]


def test_deletions_find_events_that_were_stored_at_other_versions(source, target):
    for stream in ("s", "merged"):
        for number in range(1, 7):
            source.db.append(stream, NewEvent.json("T" if number % 2 else "Other", number))
    target.add("merged", "own")
    source.export("--type", "T")
    assert "4 events got another version" in target.load()
    for stream in ("s", "merged"):
        source.db.truncate(stream, 3)
        source.db.erase(stream, [4, 5])
    source.export("--type", "T")
    assert "erased instead" in target.load()
    assert target.data("s") == {2: 3, 3: None}
    assert target.data("merged") == {1: "own", 2: None, 3: 3, 4: None}
    assert target.load() == (
        "0 events imported, 5 were there already, 1 skipped because the store has deleted it"
    )


def test_deletions_keep_the_times_of_later_events_importable(source, target):
    then = datetime(2020, 1, 1, tzinfo=UTC)
    for day in range(3):
        source.db.append_many([("s", NewEvent.json("T", day), "any")], timestamp=then + timedelta(day))
    source.db.truncate("s", 2)
    source.export()
    target.load("--keep-times")
    assert [event.timestamp for event in target.db.stream("s")] == [
        then + timedelta(1),
        then + timedelta(2),
    ]


@pytest.mark.parametrize(
    "deletion",
    [
        {"first_version": 0},
        {"first_version": 2**62},
        {"first_version": 2, "deleted_at": 2},
        {"forever": True},
        {"erased": [[3, 2]]},
        {"other": 1},
    ],
)
def test_an_invalid_deletion_names_its_line(target, deletion):
    target.write([*plain(1), {"deletion": {"stream": "s", **deletion}}])
    assert "line 2: " in target.load(status=1)
    assert target.state("s") is None


# -- the deletions of the target


@pytest.mark.parametrize("removal", ["truncate", "delete"])
def test_new_events_follow_deleted_ones(target, removal):
    target.add("s", 0)
    target.db.truncate("s", 2) if removal == "truncate" else target.db.delete("s")
    target.write(plain(1, 2))
    assert "--assume-new s" in target.load(status=1)
    assert target.load("--assume-new=s") == "2 events imported"
    assert target.load() == "0 events imported, 2 were there already"
    assert target.data("s") == {2: 1, 3: 2}


@pytest.mark.parametrize("count", [1, 10])
def test_a_deleted_event_is_skipped_if_a_filtered_export_has_it_erased(source, target, count):
    source.add("s", *range(count))
    source.export("--type", "T")
    target.load()
    target.db.delete("s")
    source.db.erase("s", versions=[1])
    source.file = target.file = source.file.with_name("later")
    source.export("--type", "T")
    assert f"0 events imported, {count} skipped" in target.load("--skip-deleted")
    assert target.state("s") == count


def test_a_stream_that_is_deleted_forever_stops_the_import(target):
    target.add("s", 0)
    target.db.delete("s", forever=True)
    target.write(plain(1))
    assert "line 1: stream 's' was deleted forever" in target.load(status=1)


@pytest.mark.parametrize("is_export", [True, False])
@pytest.mark.parametrize("first_version", [3, 4])
def test_deleted_events_are_not_counted_as_present_and_can_be_undeleted(
    source, target, is_export, first_version
):
    source.add("s", 1, 2, 3)
    source.export()
    if not is_export:
        source.write([one for one in source.lines() if "stream" in one])
    target.load()
    target.db.truncate("s", 3) if first_version == 3 else target.db.delete("s")
    deleted, before = first_version - 1, target.state("s")
    printed = target.load("--again", status=1)
    assert f"{deleted} skipped" in printed
    assert "--undelete" in printed
    assert ("1 was there already" in printed) == (first_version == 3)
    assert f"{deleted} skipped" in target.load("--skip-deleted")
    assert target.state("s") == before

    assert f"s: versions 1-{deleted} undeleted as versions 4-{3 + deleted}" in target.load("--undelete")
    after = target.state("s")
    assert list(target.data("s").values()) == [*range(first_version, 4), *range(1, first_version)]
    for options in (["--undelete"], []):
        assert target.load(*options) == "0 events imported, 3 were there already"
        assert target.state("s") == after

    target.db.delete("s")
    assert "3 undeleted" in target.load("--undelete")
    assert list(target.data("s").values()) == [1, 2, 3]


@pytest.mark.parametrize(("data", "expected"), [("first", ["first"]), ("other", ["other", "first"])])
def test_another_event_with_the_id_of_a_deleted_one_is_not_taken_for_it(start, data, expected):
    cluster, first = start(window_ms=0), NewEvent.json("T", "first")
    cluster.db.append("s", first)
    cluster.export()
    cluster.db.truncate("s", 2)
    assert cluster.run("scavenge", "--wait")[0] == 0
    assert not cluster.db.append("s", NewEvent.json("T", data, id=first.id)).duplicate
    cluster.export()
    for _ in range(2):
        cluster.load("--undelete")
        assert list(cluster.data("s").values()) == expected


def test_a_mirror_with_its_own_retention_keeps_importing(source, start):
    target = start(window_ms=0)
    source.add("s", 1, 2)
    source.export()
    target.load()
    target.db.truncate("s", 3)
    source.add("s", 3)
    source.export()
    assert target.load() == "1 event imported, 2 skipped because the store has deleted them"
    assert target.data("s") == {3: 3}


def test_a_deleted_stream_is_not_reopened_without_its_beginning(source, start):
    target = start(window_ms=0)
    source.add("s", 1, 2)
    source.export()
    target.load()
    target.db.delete("s")
    assert "2 skipped" in target.load(status=1)
    source.add("s", 3)
    source.export()
    assert "--undelete" in target.load(status=1)
    assert target.state("s") == 2
    assert "1 event got another version" in target.load("--undelete")
    assert target.data("s") == {3: 1, 4: 2, 5: 3}


@pytest.mark.parametrize("is_same_cluster", [True, False])
def test_undelete_spares_what_the_file_deletes_but_not_what_it_erases(source, target, is_same_cluster):
    source.add("s", 1, 2, 3)
    source.export()
    source.db.erase("s", [2])
    source.db.delete("s")
    source.export()
    cluster = source if is_same_cluster else target
    for _ in range(2):
        cluster.load("--undelete")
        assert list(cluster.data("s").values()) == [1, None, 3]
    source.add("s", 4, 5)
    source.db.truncate("s", source.state("s")[0])
    source.export()
    if not is_same_cluster:
        assert "1 event got another version" in target.load("--undelete")
        assert target.data("s") == {1: 1, 2: None, 3: 3, 4: 5}


@pytest.mark.parametrize("is_same_cluster", [True, False])
def test_undelete_applies_an_erasure_that_follows_a_gap(source, target, is_same_cluster):
    source.add("s", 1, 2)
    source.export()
    source.db.erase("s", [2])
    source.add("s", 3, 4)
    source.db.truncate("s", 4)
    source.export()
    cluster = source if is_same_cluster else target
    cluster.load("--undelete")
    assert list(cluster.data("s").values()) == ([4, 1, None] if is_same_cluster else [1, None, 4])


@pytest.mark.parametrize("data", ["first", "other"])
def test_an_export_that_has_one_id_twice_stops_the_import_and_a_new_export_works(start, target, data):
    source, first = start(window_ms=0), NewEvent.json("T", "first")
    source.db.append("s", first)
    source.export()
    source.db.truncate("s", 2)
    assert source.run("scavenge", "--wait")[0] == 0
    source.db.append("s", NewEvent.json("T", data, id=first.id))
    source.export()
    assert "new file" in target.load(status=1)
    source.file.unlink()
    source.export()
    fresh = start()
    fresh.load()
    assert fresh.data("s") == {2: data}


# -- users


@pytest.mark.parametrize(
    ("roles", "options", "needed"),
    [("read append", [], "delete"), ("read append delete", ["--keep-times"], "admin")],
)
def test_an_import_deletes_only_what_the_grants_allow(source, start, roles, options, needed):
    target = start(ada=[grant("consume", *roles.split())])
    source.add("s", 1, 2)
    source.export()
    target.load(*options)
    source.db.delete("s")
    source.export()
    target.user = "ada"
    assert f"the role {needed}" in target.load(*options, status=1)
    assert target.data("s") == {1: 1, 2: 2}


def test_skipping_versions_needs_the_role_append(source, start):
    target = start(ada=[grant("read", "delete", "consume")])
    source.add("s", 1)
    source.db.delete("s")
    source.export()
    target.user = "ada"
    assert "the role append" in target.load(status=1)
    assert target.state("s") is None


@pytest.mark.parametrize(
    ("scope", "options", "streams"),
    [({"tags": "t"}, ["--tag", "t"], ["a{t}"]), ({}, [], ["a{t}", "secret"])],
)
def test_a_reader_exports_the_deletions_of_its_streams_and_no_placeholders(start, scope, options, streams):
    source = start(1, ada=[grant("read", **scope)])
    source.db.set_retention([RetentionPolicy("metrics-", max_count=9)])
    for stream in ("a{t}", "secret"):
        source.add(stream, 1, 2)
        source.db.truncate(stream, 2)
    source.user = "ada"
    source.export(*options)
    assert [one["stream"] for one in source.lines() if "stream" in one] == streams
    assert [one["deletion"]["stream"] for one in source.lines() if "deletion" in one] == streams
    with BlockingClient(source.node.address, secret=token_of("ada").text) as ada:
        records = ada.read_stream(deletions_stream(0, 1), backward=True).events
        assert [record.json()["stream"] for record in records] == streams[::-1]
        with pytest.raises(AccessDenied):
            ada.read_stream(deletions_stream(0, 1), backward=True, types=["$StreamDeleted"])


def test_tail_and_export_take_several_prefixes(source):
    for number, stream in enumerate(("a", "ab", "b", "c")):
        source.add(stream, number)
    prefixes = ["--prefix", "c", "--prefix", "a"]
    _, printed = source.run("tail", "--json", *prefixes)
    assert sorted(json.loads(line)["stream"] for line in printed.splitlines()) == ["a", "ab", "c"]
    source.export(*prefixes)
    for stream in ("b", "c"):
        source.db.delete(stream)
    source.export(*prefixes[2:], *prefixes[:2])  # the same selection, so it resumes
    lines = source.file.read_text()
    assert (lines.count('"b"'), lines.count('"ab"'), lines.count('"c"')) == (0, 1, 3)
    assert source.run("export", source.file, *prefixes[:2])[0] != 0


@pytest.mark.parametrize("options", [(), ("--sort",)], ids=["plain", "sorted"])
def test_a_deletion_line_can_be_larger_than_an_append(source, target, monkeypatch, options):
    source.add("s", *range(600))
    source.db.erase("s", range(1, 600, 2))
    source.export()
    monkeypatch.setattr(importing, "text_bytes_max", lambda limits: 1000)
    with monkeypatch.context() as patch:
        patch.setattr(records, "DELETION_BYTES_MAX", 2000)
        assert "a deletion can have at most 2,000 bytes" in target.load(*options, status=1)
    target.load(*options)
    assert target.state("s") == source.state("s")


@pytest.mark.parametrize(
    ("option", "form"),
    [
        *product(["--again", "--undelete", "--unordered", "--keep-times", "--sort"], ["file", "no header"]),
        ("--unordered", "pipe"),
        ("--keep-times", "pipe"),
    ],
)
def test_data_that_a_later_line_erases_is_never_stored(source, target, monkeypatch, option, form):
    source.db.append("s", [NewEvent.json("T", "secret"), NewEvent.json("T", 2)], labels=["ada"])
    source.export()
    for _ in range(12):  # the erasure is not read together with its event
        source.add("other", "x" * 500_000)
    source.db.erase("s", [1])
    source.export()
    source.write(
        [line for line in source.lines() if form != "no header" or line.keys() & {"stream", "deletion"}]
    )
    seen, remove = [], Destination.remove

    async def read_first(*arguments):
        seen.extend((event.data, event.labels) for event in target.db.stream("s"))
        await remove(*arguments)

    monkeypatch.setattr(Destination, "remove", read_first)
    monkeypatch.setattr(piped, "PAUSE_S", DEADLINE_S)
    monkeypatch.setattr(piped, "HOLD_S", DEADLINE_S)
    with ThreadPoolExecutor(1) as writer:
        if form == "pipe":
            target.file = source.file.with_name("pipe")
            os.mkfifo(target.file)
            writer.submit(target.file.write_bytes, source.file.read_bytes())
        target.load(option)
    assert seen == [(b"", ()), (b"2", ("ada",))]
    assert target.state("s") == source.state("s")


@pytest.mark.parametrize("versions", [None, [1]], ids=["all", "one"])
@pytest.mark.parametrize("is_deleted", [False, True], ids=["truncated", "deleted"])
def test_undelete_respects_an_erasure_of_deleted_events(start, source, target, is_deleted, versions):
    follower = start()
    source.add("s", 1, 2, 3)
    source.export()
    if is_deleted:
        source.db.delete("s")
    else:
        source.db.truncate("s", 3)
    source.export()
    target.load("--undelete")
    follower.load()
    source.db.erase("s", versions)
    source.export()
    follower.load()
    assert follower.state("s") == source.state("s")
    for cluster in (source, target, follower):
        cluster.load("--undelete")
        data = sorted(event.data for event in cluster.db.stream("s"))
        assert data == ([b"", b"2", b"3"] if versions else [b""] * 3)


@pytest.mark.parametrize(("partitions", "before"), [(5, 1), (1, 999)])
def test_a_small_append_is_imported_with_one_timestamp(start, partitions, before):
    source, target = start(1), start(partitions)
    for stream in "abcd":
        source.add(stream, 0)
        source.db.delete(stream)
    source.add("first", *range(before))
    source.add("s", 1, 2, 3)
    source.export()
    target.load()
    assert len({event.timestamp_us for event in target.db.stream("s")}) == 1


@pytest.mark.no_background_work
def test_an_imported_erasure_of_deleted_events_reaches_the_next_export(source, target, tmp_path):
    own = str(tmp_path / "own.jsonl")
    source.add("s", 1)
    for change in (lambda stream: None, source.db.delete, source.db.erase):
        change("s")
        source.export()
        target.load()
        assert target.run("export", own)[0] == 0
    records = list(target.db.list_streams(prefix="$"))
    assert any(info.stream.startswith("$deletions/") for info in records)
    target.load("--again")
    assert list(target.db.list_streams(prefix="$")) == records
    assert target.run("import", own, "--undelete")[0] == 0
    assert [event.data for event in target.db.stream("s")] == [b""]


@pytest.mark.parametrize("is_deleted_first", [False, True])
def test_undelete_respects_an_erasure_that_only_the_cluster_has(source, target, is_deleted_first):
    source.add("s", 1, 2)
    source.export()
    target.load()
    if is_deleted_first:
        target.db.delete("s")
    target.db.erase("s", [1])
    target.db.delete("s")
    for _ in range(2):
        target.load("--undelete")
        assert [(event.erased, event.data) for event in target.db.stream("s")] == [
            (True, b""),
            (False, b"2"),
        ]


@pytest.mark.parametrize("earlier_imports", [0, 1, 2])
def test_a_new_export_passes_on_the_erasure_of_deleted_events(source, target, tmp_path, earlier_imports):
    source.add("s", 1, 2)
    assert source.run("export", tmp_path / "old")[0] == 0
    for number, change in enumerate((source.db.delete, lambda stream: source.db.erase(stream, [1]))):
        source.export()
        if number < earlier_imports:
            target.load()
        change("s")
    source.file.unlink()
    source.export()
    target.load()
    assert "deletions applied" not in target.load("--again")
    assert target.run("import", tmp_path / "old", "--undelete")[0] == 0
    assert [event.data for event in target.db.stream("s")] == [b"", b"2"]


@pytest.mark.parametrize("case", ["copy", "behind"])
def test_undelete_stops_at_an_event_that_may_be_erased(source, target, case):
    source.db.append("s", NewEvent.json("T", "secret"))
    source.export()
    source.db.delete("s")
    cluster, options = source if case == "copy" else target, ["--behind"] * (case == "behind")
    target.add("s", "own")
    cluster.load("--undelete", *options)
    cluster.db.erase("s", [2])
    cluster.db.delete("s")
    before = cluster.state("s")
    assert "--undelete-unverified" in cluster.load("--undelete", *options, status=1)
    assert cluster.state("s") == before
    cluster.load("--undelete-unverified", *options)
    assert list(cluster.data("s").values()) == ["secret"]


@pytest.mark.parametrize("case", ["after its deletion", "in the file"])
def test_undelete_respects_the_erasure_of_a_copy(source, target, case):
    source.add("s", 1, 2)
    source.export()
    source.db.delete("s")
    source.load("--undelete")
    if case == "in the file":
        source.db.erase("s", [4])
        source.export()
        target.load("--undelete")
        assert {event.data for event in target.db.stream("s")} == {b"1", b""}
    else:
        source.db.delete("s")
        source.db.erase("s", [4])
        assert "--undelete-unverified" in source.load("--undelete", status=1)
        assert source.state("s") == 4


def test_undelete_does_not_blank_by_the_versions_of_a_filtered_export(source, target):
    source.db.append("s", NewEvent.json("Other", 0))
    source.add("s", 1, 2)
    source.export("--type", "T")
    target.load()
    target.db.erase("s", [2])
    target.db.delete("s")
    target.load("--undelete", status=1)
    target.load("--undelete-unverified")
    assert list(target.data("s").values()) == [1, 2]


@pytest.mark.parametrize("through", ["client", "command"])
def test_undelete_stops_at_an_event_that_an_erasure_by_label_has_missed(source, through):
    source.db.append("s", NewEvent.json("T", "secret"), labels=["customer:7"])
    source.export()
    source.db.delete("s")
    if through == "client":
        source.db.erase_by_label(["customer:7"])
    else:
        assert source.run("erase", "--label", "customer:7", "--yes")[0] == 0
    assert "--undelete-unverified" in source.load("--undelete", status=1)
    assert source.state("s") == 1
    source.load("--undelete-unverified")
    assert source.db.erase_by_label(["customer:7"]).events == 1


def test_undelete_ignores_an_earlier_erasure_by_label_and_a_dry_run(source):
    source.db.append("s", NewEvent.json("T", "kept"), labels=["customer:7"])
    source.export()
    source.db.erase_by_label(["customer:8"])
    source.db.delete("s")
    source.db.erase_by_label(["customer:7"], dry_run=True)
    source.load("--undelete")
    assert source.data("s") == {2: "kept"}


@pytest.mark.parametrize("option", ["--behind", "--partial"])
@pytest.mark.parametrize("before", [2, 3])
def test_undelete_stops_after_an_imported_erasure_of_deleted_events(source, target, option, before):
    source.add("s", "secret", "kept")
    source.export()
    older = source.file.read_bytes()
    target.load(option)
    target.db.truncate("s", before)
    source.db.erase("s", [1])
    source.export()
    target.load(option, "--skip-deleted")
    source.file.write_bytes(older)
    assert "--undelete-unverified" in target.load(option, "--undelete", status=1)
    assert "secret" not in target.data("s").values()


@pytest.mark.parametrize(
    ("appends", "erased", "exporting", "importing", "stops"),
    [
        ("T T T", 2, ("--type", "T"), (), True),
        ("TXT", 3, ("--type", "T"), (), True),
        ("TXT XT", 5, ("--type", "T"), (), True),
        ("XT", 2, ("--type", "T"), (), True),
        ("TTX", 3, ("--type", "T"), (), False),
        ("TXT", 2, ("--type", "T"), (), False),
        pytest.param("T" + "X" * 70 + "T", 72, ("--type", "T"), (), True, id="second block"),
        pytest.param("T" + "X" * 70 + "T", 61, ("--type", "T"), (), False, id="same bit"),
        ("TTT", 2, (), ("--partial",), True),
        ("TTT", 1, (), ("--behind",), True),
    ],
)
def test_undelete_stops_if_a_new_export_has_erased_and_deleted_a_copy(
    source, target, appends, erased, exporting, importing, stops
):
    for types in appends.split():
        source.db.append("s", [NewEvent.json(type_, 0) for type_ in types])
    source.export(*exporting)
    older = source.lines()
    target.load(*importing)
    erase_and_delete_in_a_new_export(source, [erased], *exporting)
    if "may remain" in target.load(*importing):
        target.db.delete("s")
    target.write(older)
    printed = target.load(*importing, "--undelete", status=int(stops))
    assert ("--undelete-unverified" in printed) == stops
    if stops:
        assert target.state("s") == appends.count("T")
    else:
        assert len(target.data("s")) == appends.count("T")


def test_undelete_continues_if_the_import_has_erased_the_copy_instead_of_deleting_it(source, target):
    for number in (1, 2):
        source.add("s", number)
        source.export("--type", "T")
        target.load()
        target.add("s", 0)
    older = source.lines()
    erase_and_delete_in_a_new_export(source, [2], "--type", "T")
    target.load()
    target.write(older)
    target.load("--undelete")
    assert [event.data for event in target.db.stream("s")] == [b"0", b"", b"0", b"1"]


def erase_and_delete_in_a_new_export(source, versions, *exporting):
    source.db.erase("s", versions)
    source.db.delete("s")
    source.file.unlink()
    source.export(*exporting)


@pytest.mark.parametrize("further_blocks", [0, 1])
def test_undelete_ignores_the_erasure_of_later_events_unless_it_is_too_large(
    source, target, further_blocks
):
    source.add("s", 1, 2)
    source.export()
    older = source.lines()
    target.load("--behind")
    blocks = stream_marks._BLOCKS_MAX + further_blocks
    for _ in range(blocks):
        source.add("s", *range(60))
    erase_and_delete_in_a_new_export(source, list(range(3, 60 * blocks, 60)))
    assert "cannot record" not in target.load("--behind")
    target.write(older)
    printed = target.load("--behind", "--undelete", status=further_blocks)
    assert ("--undelete-unverified" if further_blocks else "2 undeleted") in printed


def test_a_new_export_warns_of_the_undeleted_copies_of_its_deleted_events(source, target):
    source.add("s", 1)
    source.export("--type", "T")
    target.load()
    target.db.delete("s")
    target.load("--undelete")
    erase_and_delete_in_a_new_export(source, [1], "--type", "T")
    assert "may remain" in target.load()
