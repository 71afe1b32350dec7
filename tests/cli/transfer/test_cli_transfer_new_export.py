"""The import of a new export deletes the copies that an earlier file has brought, and no other event."""

from uuid import uuid4

import pytest

from allsource import NewEvent
from allsource.storage.model.events import new_event_id
from tests.foreign import in_one_part

pytestmark = pytest.mark.long

MAY_REMAIN = "may remain in 1 stream, such as 's'"
ONLY_A = ("--type", "a")


def append(cluster, *names):
    """One append. The first letter of each name is the event's type."""
    cluster.db.append("s", in_one_part([NewEvent.json(name[0], name, id=uuid4()) for name in names]))


def left(cluster):
    return list(cluster.data("s").values())


def transfer(source, target, exporting=(), importing=(), status=0):
    source.file.unlink(missing_ok=True)
    source.export(*exporting)
    return target.load(*importing, status=status)


@pytest.mark.parametrize(
    ("exporting", "importing"),
    [((), ["--partial"]), ((), ["--behind"]), (ONLY_A, ()), (["--from", "2020-01-01"], ())],
    ids=str,
)
@pytest.mark.parametrize("is_reopened", [False, True])
def test_a_deletion_removes_the_whole_append(start, exporting, importing, is_reopened):
    source, target = start(), start()
    append(source, "a1", "b2", "a3")
    transfer(source, target)
    append(target, "a-own")
    source.db.delete("s")
    if is_reopened:
        append(source, "a4")
    printed = transfer(source, target, exporting, importing)
    assert (left(target), MAY_REMAIN in printed) == (["a-own"] + ["a4"] * is_reopened, False)


@pytest.mark.parametrize(
    ("exporting", "importing"), [((), ["--partial"]), (ONLY_A, ()), (["--not-type", "b"], ())], ids=str
)
def test_the_next_event_that_stays_shows_where_a_truncation_ends(start, exporting, importing):
    source, target = start(), start()
    append(source, "a1", "b2", "a3", "b4")
    transfer(source, target)
    source.db.truncate("s", 3)
    assert MAY_REMAIN not in transfer(source, target, exporting, importing)
    assert left(target) == ["a3", "b4"]


@pytest.mark.parametrize(
    ("exporting", "importing"), [((), ()), ((), ["--partial"]), ((), ["--behind"]), (ONLY_A, ())], ids=str
)
@pytest.mark.parametrize("first_version", [2, 4, 5])
def test_a_truncation_and_a_later_deletion_count_as_one(start, exporting, importing, first_version):
    source, target = start(), start()
    append(source, "a1", "b2", "b3")
    append(source, "a4", "b5")
    transfer(source, target)
    source.db.truncate("s", first_version)
    source.db.erase("s", [5])  # the export keeps this record, which has the truncation
    source.db.delete("s", forever=True)
    assert MAY_REMAIN not in transfer(source, target, exporting, importing)
    assert target.state("s") == "forever"


@pytest.mark.parametrize("times", [1, 2], ids=["last export", "concatenated"])
def test_a_truncation_is_applied_if_the_later_deletion_was_cut_off(start, times):
    source, target = start(), start()
    for name in ("a1", "a2"):
        append(source, name)
    transfer(source, target)
    source.db.truncate("s", 2)
    source.db.erase("s")
    source.db.delete("s")
    source.file.unlink()
    source.export()
    lines = [line for line in source.lines() if "deleted_at" not in line.get("deletion", {})]
    source.write(lines + lines[: times - 1])
    target.load("--partial")
    assert list(target.data("s")) == [2]


def test_a_filter_shows_that_events_of_its_type_are_deleted(start):
    source, target = start(), start()
    append(source, "a1", "a2")
    append(source, "b3")
    transfer(source, target)
    source.db.truncate("s", 3)
    transfer(source, target, ONLY_A)
    assert left(target) == ["b3"]


@pytest.mark.parametrize("own", ["a-own", "b-own", "c-own"])
@pytest.mark.parametrize("is_truncated_first", [False, True])
def test_an_own_event_in_place_of_a_filtered_one_stays(start, own, is_truncated_first):
    source, target = start(), start()
    append(source, "a1", "b2")
    transfer(source, target, ONLY_A)
    append(target, own)
    if is_truncated_first:
        target.db.truncate("s", 2)
    source.db.delete("s")
    assert "--behind" in transfer(source, target, status=1)
    for _ in range(2):
        target.load("--behind")
        assert left(target) == [own]


@pytest.mark.parametrize("labels", [(), ("l",)], ids=str)
def test_an_append_is_recognized_after_the_cluster_has_truncated_its_first_event(start, labels):
    source, target = start(), start()
    source.db.append(
        "s", in_one_part([NewEvent.json(type_, 0, id=uuid4()) for type_ in "abc"]), labels=labels
    )
    transfer(source, target)
    target.db.truncate("s", 2)
    source.db.delete("s")
    transfer(source, target)
    assert target.state("s") == source.state("s")


def test_an_own_event_between_copies_stays(start):
    source, target = start(), start()
    append(source, "a1", "b2")
    transfer(source, target, ONLY_A)
    append(target, "b-own")
    append(source, "a3")
    transfer(source, target, ONLY_A)
    source.db.delete("s")
    assert "--behind" in transfer(source, target, status=1)
    target.load("--behind")
    assert left(target) == ["b-own", None]


@pytest.mark.parametrize("importing", [(), ("--unordered",), ("--sort",)], ids=str)
def test_a_copy_that_the_source_still_has_is_not_taken_for_a_filtered_one(start, importing):
    source, target = start(), start()
    append(source, "a1", "b2", "a3")
    transfer(source, target, ONLY_A, importing)
    source.db.truncate("s", 3)
    transfer(source, target, (), importing, status=1)
    assert left(target) == ["a1", "a3"]
    target.load("--behind", *importing)
    assert left(target) == ["a3"]


@pytest.mark.parametrize("has_own", [False, True])
@pytest.mark.parametrize("earlier", [(), ("--not-type", "c")], ids=str)
def test_events_in_doubt_stop_the_import_and_the_advice_works(start, has_own, earlier):
    source, target = start(), start()
    if has_own:
        append(target, "own")
    append(source, "a1", "c2", "b3")
    transfer(source, target, earlier, ["--behind"])
    before = target.state("s")
    source.db.truncate("s", 3)
    printed = transfer(source, target, ONLY_A, status=1)
    assert f"at version {1 + has_own}, " in printed
    assert (target.load(status=1), target.state("s")) == (printed, before)
    deleted = [version for version, name in target.data("s").items() if name in ("a1", "c2")]
    target.db.erase("s", deleted) if has_own else target.db.truncate("s", deleted[-1] + 1)
    for _ in range(2):
        target.load()
        assert list(filter(None, left(target))) == ["own"] * has_own + ["b3"]


@pytest.mark.parametrize("importing", [(), ("--behind",)], ids=str)
def test_generated_ids_identify_an_append_that_the_import_has_split(start, importing):
    source, target = start(), start()
    while new_event_id()[7] != 23:  # the counter overflows where the import splits the append
        pass
    source.db.append("s", [NewEvent.json("a", number) for number in range(1100)])
    transfer(source, target)
    assert len({event.timestamp_us for event in target.db.stream("s")}) > 1
    source.db.delete("s")
    transfer(source, target, (), importing)
    assert target.state("s") == source.state("s")


@pytest.mark.parametrize(
    ("exporting", "importing"), [((), ["--partial"]), ((), ["--behind"]), (ONLY_A, ())], ids=str
)
@pytest.mark.parametrize("first_version", [2, 3])
def test_copies_with_forgotten_ids_are_reported_and_the_advice_works(
    start, exporting, importing, first_version
):
    source, target = start(window_ms=0), start()
    append(source, "a1")
    append(source, "a2")
    transfer(source, target, exporting, importing)
    earlier = source.file.read_bytes()
    source.db.truncate("s", first_version)
    assert transfer(source, target, exporting, importing).count(MAY_REMAIN) == 1
    assert left(target) == ["a1", "a2"]
    source.file.write_bytes(earlier)
    source.export(*exporting)
    assert MAY_REMAIN not in target.load(*importing)
    assert left(target) == left(source)
    assert MAY_REMAIN not in transfer(source, target, exporting, importing)


def test_a_copy_whose_first_event_was_filtered_is_reported(start):
    source, target = start(), start()
    append(source, "b1", "a2")
    transfer(source, target, ONLY_A)
    source.db.delete("s")
    assert MAY_REMAIN in transfer(source, target, ONLY_A)
    target.db.erase("s")
    assert MAY_REMAIN not in transfer(source, target, ONLY_A)


def test_own_events_are_not_reported_if_the_input_names_all_that_it_deletes(start):
    source, target = start(), start()
    append(target, "a-own")
    for name in ("a1", "a2", "a3"):
        append(source, name)
    source.export()
    for first_version in (2, 3):
        source.db.truncate("s", first_version)
        source.export()
    assert MAY_REMAIN not in target.load("--partial")
    assert MAY_REMAIN not in transfer(source, target, (), ["--behind"])
    assert left(target) == ["a-own", None, None, "a3"]


@pytest.mark.parametrize("importing", [(), ("--undelete",)], ids=str)
@pytest.mark.parametrize("has_later", [False, True])
def test_an_erasure_that_a_filter_hides_is_reported_and_the_advice_works(start, importing, has_later):
    source, target = start(), start()
    append(source, "b1")
    transfer(source, target)
    earlier = source.file.read_bytes()
    if has_later:
        append(source, "a2")
    source.db.erase("s", [1])
    assert MAY_REMAIN in transfer(source, target, ONLY_A, importing)
    source.file.write_bytes(earlier)
    source.export()
    target.load()
    assert left(target) == left(source)
    assert MAY_REMAIN not in transfer(source, target, ONLY_A, importing)


def test_own_events_are_not_reported_if_the_input_names_all_that_it_erases(start):
    source, target = start(), start()
    append(target, "a-own")
    append(source, "a1", "b2")
    transfer(source, target, ONLY_A)
    source.db.erase("s", [1])
    assert MAY_REMAIN not in transfer(source, target, ONLY_A)
    assert left(target) == ["a-own", None]


def test_a_deleted_copy_after_an_event_that_stays_is_reported(start):
    source, target = start(), start()
    append(source, "a1", "b2")
    append(source, "a3")
    transfer(source, target, ONLY_A)
    transfer(source, target, ("--type", "b"))
    source.db.truncate("s", 3)
    assert MAY_REMAIN in transfer(source, target, (*ONLY_A, "--type", "b"))
    assert left(target) == ["a3", "b2"]


@pytest.mark.parametrize(("count", "new_id"), [(4, uuid4), (4, new_event_id), (20, new_event_id)])
@pytest.mark.parametrize("kept", [0, 1])
def test_an_append_can_be_truncated_twice(start, count, new_id, kept):
    source, target = start(), start()
    events = [NewEvent.json("ab"[at % 2], at + 1, id=new_id()) for at in range(count)]
    source.db.append("s", in_one_part(events))
    transfer(source, target)
    for first_version in (2, count + 1 - kept):
        source.db.truncate("s", first_version)
        transfer(source, target)
        assert target.state("s") == source.state("s")


@pytest.mark.parametrize(
    ("is_new_file", "window_ms"), [(True, 86_400_000), (False, 86_400_000), (False, 0)]
)
def test_an_own_event_before_a_copy_at_its_original_version_stays(start, is_new_file, window_ms):
    source, target = start(window_ms=window_ms), start()
    append(target, "a-own")
    append(source, "a1")
    append(source, "a2")
    source.db.truncate("s", 2)
    transfer(source, target, (), ["--behind"])
    append(source, "a3")
    if is_new_file:
        source.file.unlink()
    source.export()
    assert "--behind" in target.load(status=1)
    target.load("--behind")
    assert left(target) == ["a-own", "a2", "a3"]


def test_the_advice_for_an_older_file_brings_no_deleted_event_back(start):
    source, target = start(), start()
    append(source, "a1", "a2")
    source.export(*ONLY_A)
    older = source.lines()
    source.db.truncate("s", 2)
    transfer(source, target, ONLY_A)
    source.write(older)
    assert "remove their lines instead, and pass --partial" in target.load(status=1)
    source.write([line for line in older if line.get("version") != 1])
    target.load("--partial")
    assert left(target) == ["a2"]


@pytest.mark.parametrize("is_truncated_first", [False, True])
def test_an_own_event_between_copies_at_their_original_versions_stays(start, is_truncated_first):
    source, target = start(), start()
    append(source, "a1", "b2")
    transfer(source, target, ONLY_A)
    append(target, "b-own")
    append(source, "a3")
    transfer(source, target, ONLY_A)
    if is_truncated_first:
        target.db.truncate("s", 2)
    source.db.truncate("s", 3 + is_truncated_first)
    assert "--behind" in transfer(source, target, status=1)
    target.load("--behind")
    assert left(target)[0] == "b-own"


@pytest.mark.parametrize("has_ids", [True, False], ids=["with the deleted ids", "without them"])
def test_own_events_in_the_place_of_deleted_ones_survive_an_import_without_behind(start, has_ids):
    source, target = start(), start()
    append(target, "a-own")
    append(source, "a1")
    append(source, "a2")
    source.db.truncate("s", 2)
    transfer(source, target, (), ["--behind"])
    source.file.unlink()
    source.export()
    if not has_ids:
        lines = [line for line in source.lines() if "deleted_events" not in line]
        source.write([line | {"deletions": 1} if line.get("deletions") else line for line in lines])
    assert "--behind to keep them" in target.load(status=1)
    target.load("--behind")
    assert left(target) == ["a-own", "a2"]
    target.db.truncate("s", 2)
    target.load("--again")


def test_a_continued_export_deletes_the_copies_that_behind_could_not_identify(start):
    source, target = start(), start()
    append(source, "a1")
    append(source, "a2")
    transfer(source, target)
    earlier = source.file.read_bytes()
    source.db.truncate("s", 2)
    source.file.unlink()
    source.export()
    lines = [line for line in source.lines() if "deleted_events" not in line]
    source.write([line | {"deletions": 1} if line.get("deletions") else line for line in lines])
    assert MAY_REMAIN in target.load("--behind")
    source.file.write_bytes(earlier)
    source.export()
    target.load()
    assert left(target) == ["a2"]
