"""With `--id`, a row is stored once, and a change of that option stores none twice."""

import asyncio
from datetime import timedelta
from random import Random
from uuid import UUID

import pytest

from allsource.cli.transfer.destination import Destination
from allsource.cli.transfer.importer.stored_rows import StoredRows
from allsource.cli.transfer.inputs.id_field import field_id, id_value
from allsource.client import NewEvent
from tests.foreign import in_one_part
from tests.support.imports import Commands, event, lines, refused, remove
from tests.support.samples import slow_after
from tests.support.transfers import Node

NAMES = ("--stream=device", "--type=kind")
BY_NO = (*NAMES, "--id=no")


@pytest.fixture
def cli(tmp_path, capsys):
    node = Node(partitions=1)
    node.window_ms = 0
    with node:
        yield Commands(node, tmp_path, capsys)


def table(*numbers, column="no", kind="T"):
    rows = [f"{n},s,{kind},{n},{1980 + n}-01-01" for n in numbers]
    return "\n".join([f"{column},device,kind,n,day", *rows, ""]).encode()


def stored(cli):
    return [int(row["n"]) for row in cli.data()]


def load(cli, text, *options):
    status, printed = cli.load(text, *options)
    assert status == 0, printed
    return printed


def expire(cli, before):
    remove(cli, "truncate", before)
    cli.node.advance(timedelta(seconds=1))
    assert cli("scavenge", "--wait")[0] == 0


def test_the_id_never_changes():
    rows = [("no", b"7"), ("No", b'" 7"')]
    ids = {field_id("a", "T", name, id_value({name: raw}, name)).hex() for name, raw in rows}
    assert ids == {"ea8f817cc7dd8f0fad11e2ac48bef6ee"}


@pytest.mark.parametrize("seed", slow_after(2, range(4)))
def test_any_selection_of_rows_is_stored_once_whatever_expires_between_imports(cli, seed):
    random, expected, lost = Random(seed), [], 0
    options = [*BY_NO, "--skip-deleted", "--assume-new=*", *["--time=day", "--new-times"] * (seed % 2)]
    for turn in range(5):
        numbers = random.sample([*random.sample(range(7, 30), 8), turn + 1], 9)
        status, printed = random.choice([cli.load, cli.pipe])(table(*numbers), *options)
        expected += [n for n in numbers if n not in expected]
        assert (status, stored(cli)) == (0, expected[lost:]), printed
        lost = random.randint(lost + 1, len(expected))
        expire(cli, lost + 1)


def test_erased_and_undeleted_rows_do_not_stop_later_imports(cli):
    load(cli, table(1, 2, 3), *BY_NO)
    expire(cli, 2)
    load(cli, table(1), *BY_NO, "--undelete")
    remove(cli, "erase", [2])
    assert "1 event imported" in load(cli, table(4), *BY_NO)
    assert "1 event imported" in load(cli, table(1, 2, 3, 4, 5), *BY_NO)


@pytest.mark.parametrize("later", [(5, 4, 2), (2, 3, 4, 5), (4, 2, 1), range(1500, 0, -1)])
def test_rows_can_come_in_any_order(cli, later):
    for numbers in [(1, 2, 4), later, later]:
        load(cli, table(*numbers), *BY_NO)
    assert stored(cli) == list(dict.fromkeys([1, 2, 4, *later]))


def test_a_new_row_is_not_taken_for_a_deleted_event_of_an_application(cli):
    remove(cli, "append", NewEvent.json("T", 0))
    load(cli, table(2, 1), *BY_NO)
    expire(cli, 2)
    assert "--assume-new" in refused(cli, table(3, 2, 1), *BY_NO, "--skip-deleted")
    load(cli, table(3, 2, 1), *BY_NO, "--assume-new=*")
    assert stored(cli) == [2, 1, 3]


@pytest.mark.parametrize("options", [["--id=id"], []])
def test_a_truncation_during_the_import_drops_no_late_row(cli, monkeypatch, options):
    rows = {n: event(n, id=str(UUID(int=n))) for n in (1, 2, 3, 4)}
    load(cli, lines(rows[1], rows[2], rows[4]), *options)
    original = StoredRows.compare

    async def compare_and_truncate(*arguments, **named):
        await original(*arguments, **named)
        await asyncio.to_thread(remove, cli, "truncate", 2)

    monkeypatch.setattr(StoredRows, "compare", compare_and_truncate)
    later = lines(*rows.values()), *options, "--skip-deleted"
    load(cli, *later)
    assert cli.data() == [2, 4, 3]


@pytest.mark.parametrize(("order", "index"), [(1, "auto"), (1, "first"), (-1, "auto")])
def test_a_field_that_decides_whether_a_uuid_counts_cannot_change(cli, order, index):
    rows = [{"id": str(UUID(int=n)), "device": "s", "kind": "T", "data": n} for n in (1, 2, 3)]
    earlier, later = [rows, [{**row, "new": 0} for row in rows]][::order]
    load(cli, lines(*earlier[:2]), *NAMES, "--id=id", "--index", index)
    remove(cli, "erase", [2])
    assert "--new-events" in refused(cli, lines(*later[1:]), *NAMES, "--id=id")
    assert "1 event imported" in load(cli, lines(later[2]), *NAMES, "--id=id", "--new-events")


def test_a_uuid_can_recur_with_another_type_or_stream(cli):
    for device, kind in ["sT", "sU", "tT"]:
        row = {"id": str(UUID(int=1)), "device": device, "kind": kind}
        assert "1 event imported" in load(cli, lines(row), *NAMES, "--id=id")


def test_the_id_of_a_new_row_is_kept_with_undelete(cli):
    remove(cli, "append", NewEvent.json("T", 0))
    load(cli, table(1), *BY_NO)
    expire(cli, 2)
    assert "--assume-new" in refused(cli, table(2, 1), *BY_NO, "--undelete")
    load(cli, table(2, 1), *BY_NO, "--undelete", "--assume-new=s")
    expire(cli, 4)
    load(cli, table(2, 1), *BY_NO, "--skip-deleted", "--assume-new=*")
    assert stored(cli) == []


@pytest.mark.parametrize(("streams", "length"), [(1, 50), (40, 1)])
def test_an_import_finishes_beside_a_writer(cli, monkeypatch, streams, length):
    """The application appends whenever the import has read ten events or streams."""
    names, work, original = [f"s{n}" for n in range(streams)], [], Destination.events
    with cli.node.blocking_client() as client:
        for name in names:
            client.append(name, [NewEvent.json("U", n) for n in range(length)])

    async def note(destination, stream):
        work.append(stream)
        assert len(work) < 2000
        if not len(work) % 10:
            await destination.client.append(stream, NewEvent.json("U", 0))

    async def events(destination, stream, *versions):
        await note(destination, stream)
        async for each in original(destination, stream, *versions):
            await note(destination, stream)
            yield each

    monkeypatch.setattr(Destination, "events", events)
    printed = load(cli, lines(*[event({"no": 1}, name) for name in names]), "--id=data.no")
    assert f"{streams} event" in printed


def test_an_unsorted_overlap_can_keep_its_times(cli):
    load(cli, table(1, 2), *BY_NO, "--time=day")
    assert "Add --sort" in refused(cli, table(3, 2, 1), *BY_NO, "--time=day")
    load(cli, table(3, 2, 1), *BY_NO, "--time=day", "--sort")
    assert "Add --new-times" in refused(cli, table(3, 0), *BY_NO, "--time=day")


def test_undeleted_rows_are_in_doubt_when_the_option_is_added(cli):
    rows = [event({"no": n}) for n in (1, 2, 3)]
    load(cli, lines(*rows[:2]))
    remove(cli, "delete")
    load(cli, lines(*rows[:2]), "--undelete")
    assert "--assume-new" in refused(cli, lines(*rows[1:]), "--id=data.no")


def test_an_input_can_repeat_a_row_in_another_form(cli):
    load(cli, lines(event({"no": 1, "n": 2}), event({"n": 2, "no": 1})), "--id=data.no")
    assert stored(cli) == [2]


def test_tables_number_their_rows_separately(cli):
    load(cli, table(1, 2), *BY_NO)
    load(cli, table(1, 2, kind="U"), *BY_NO)
    load(cli, table(1, 2, kind="V"), *NAMES, "--id=n")
    assert stored(cli) == [1, 2] * 3


def test_an_edited_row_stays_as_it_was(cli):
    load(cli, table(1, 2), *BY_NO)
    assert "other content" in load(cli, table(2, 3).replace(b"T,2", b"T,9"), *BY_NO, "--skip-edited")
    assert stored(cli) == [1, 2, 3]


@pytest.mark.parametrize("later", [NAMES, (*NAMES, "--id=n")])
@pytest.mark.parametrize("numbers", [(3, 4), (4, 3), (4, 2, 5)])
def test_an_expired_row_shows_that_the_option_has_changed(cli, later, numbers):
    load(cli, table(1, 2, 3), *BY_NO)
    expire(cli, 4)
    assert "--assume-new" in refused(cli, table(*numbers), *later)
    load(cli, table(*numbers), *BY_NO, "--skip-deleted")
    assert stored(cli) == [n for n in numbers if n > 3]


@pytest.mark.parametrize("is_erased", [False, True])
@pytest.mark.parametrize("earlier", [NAMES, (*NAMES, "--id=old")])
def test_a_new_id_column_needs_an_input_without_the_imported_rows(cli, earlier, is_erased):
    load(cli, table(1, 2, column="old"), *earlier)
    if is_erased:
        remove(cli, "erase", [1, 2])
    assert "--new-events" in refused(cli, table(2, 3), *BY_NO)
    assert "1 event imported" in load(cli, table(3), *BY_NO, "--new-events")


def test_later_rows_can_have_the_option(cli):
    load(cli, table(1, 2), *NAMES, "--time=day")
    assert "--new-events" in refused(cli, table(2, 3, 4), *BY_NO, "--time=day")
    load(cli, table(3, 4), *BY_NO, "--time=day")
    load(cli, table(4, 5), *BY_NO, "--time=day")
    assert "--new-events" in refused(cli, table(2, 6).replace(b"T,2", b"T,9"), *BY_NO)
    assert stored(cli) == [1, 2, 3, 4, 5]


def test_the_index_of_a_data_frame_can_be_the_id(cli):
    for numbers in [(1, 2), (2, 3)]:
        load(cli, table(*numbers, column=""), *NAMES, "--id=Unnamed: 0")
    assert stored(cli) == [1, 2, 3]


def test_events_keep_their_data_and_their_uuids(cli):
    own = event(2, id=str(UUID(int=2)))
    text = lines(event(1, id="evt_1"), event(1, id="evt_2"), own)
    assert "--id id" in refused(cli, text)
    assert "only its hash" in load(cli, text, "--id=id")
    load(cli, lines(own))
    assert cli.data() == [1, 1, 2]


@pytest.mark.parametrize("data", [{}, *({"no": v} for v in (None, " ", True, [1], "1.2E+11")), {"no": "1"}])
def test_a_value_that_identifies_no_row_stores_nothing(cli, data):
    assert "line 2" in refused(cli, lines(event({"no": 1}), event(data)), "--id=data.no")
    assert cli.data() == []


def with_uuids(numbers, **more):
    return lines(
        *[{"id": str(UUID(int=n)), "device": "s", "kind": "T", "data": n, **more} for n in numbers]
    )


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("options", [[], ["--skip-deleted"], ["--undelete"]])
def test_one_erased_row_among_many_shows_that_the_fields_have_changed(cli, order, options):
    earlier, later = [{}, {"new": 0}][::order]
    load(cli, with_uuids([150], **earlier), *NAMES, "--id=id")
    remove(cli, "erase")
    if options:
        expire(cli, 2)
    printed = refused(cli, with_uuids(range(1, 300), **later), *NAMES, "--id=id", *options)
    assert ("--assume-new" if options else "--new-events") in printed


@pytest.mark.parametrize("options", [[], ["--id=n"], ["--undelete"]])
def test_one_erased_row_among_many_shows_that_the_option_has_changed(cli, options):
    load(cli, table(150), *BY_NO)
    remove(cli, "erase")
    expire(cli, 2)
    later = table(*range(1, 300)), *NAMES, *options
    assert "--assume-new" in refused(cli, *later)
    assert "299 events imported" in load(cli, *later, "--assume-new=s")


def test_undelete_gives_a_new_row_with_a_uuid_no_other_id(cli):
    load(cli, with_uuids([1, 2, 3]), *NAMES)
    expire(cli, 3)
    load(cli, with_uuids([9, 3]), *NAMES, "--undelete")
    assert cli.events()[-1].id == UUID(int=9).bytes


def test_sorting_is_not_advised_after_a_later_truncation(cli):
    load(cli, table(1, 2), *BY_NO, "--time=day")
    remove(cli, "truncate", 2)
    assert "Add --new-times" in refused(cli, table(4, 3, 2), *BY_NO, "--time=day")
    load(cli, table(4, 3, 2), *BY_NO, "--time=day", "--new-times")


def test_edited_metadata_is_reported_in_a_truncated_stream(cli):
    load(cli, lines(event({"no": 1}), event({"no": 2}, metadata={"a": 1, "b": 2})), "--id=data.no")
    expire(cli, 2)
    for a in (1, 3):
        printed = load(
            cli, lines(event({"no": 2}, metadata={"b": 2, "a": a})), "--id=data.no", "--skip-edited"
        )
        assert ("other content" in printed) == (a == 3)


def test_undelete_does_not_replace_a_row_that_has_come_back(cli):
    load(cli, table(1), *BY_NO)
    remove(cli, "delete")
    load(cli, table(1), *BY_NO, "--undelete")
    assert "--new-events" in refused(cli, table(1), *NAMES, "--undelete")


def test_a_dropped_option_is_found_in_rows_that_now_keep_their_uuids(cli):
    load(cli, with_uuids([1], new=0), *NAMES, "--id=id")
    assert "--new-events" in refused(cli, with_uuids([1]), *NAMES)


def test_a_row_that_is_stored_under_an_unindexed_id_is_not_rejected(cli):
    load(cli, lines(event({"n": 2})), "--id=data.n")
    remove(cli, "append", in_one_part([NewEvent.json("T", {"n": n}, id=UUID(int=n)) for n in (1, 2)]))
    assert "1 was there" in load(cli, lines(event({"n": 2}, id=str(UUID(int=2)))))


def test_a_nightly_import_needs_no_assumption_under_retention(cli):
    load(cli, table(1, 2), *BY_NO)
    for night in (2, 3, 4):
        expire(cli, night + 1)
        load(cli, table(night, night + 1), *BY_NO, "--skip-deleted")
        assert stored(cli) == [night + 1]


def spelled(value, kind="T"):
    return table(7, kind=kind).replace(b"\n7,", f"\n{value},".encode())


@pytest.mark.parametrize("options", [[], ["--skip-deleted", "--assume-new=*"]], ids=["plain", "nightly"])
@pytest.mark.parametrize(("first", "second"), [("7", "7.0"), ("7", "007"), ("7.0", "7")])
def test_a_deleted_row_does_not_return_in_another_spelling(cli, first, second, options):
    load(cli, spelled(first), *BY_NO)
    load(cli, table(8), *BY_NO)
    expire(cli, 2)
    assert "--new-events" in refused(cli, spelled(second), *BY_NO, *options)
    both = spelled(first) + spelled(second)
    assert "1 event imported, 1 skipped" in load(cli, both, *BY_NO, "--skip-deleted")


@pytest.mark.parametrize("is_deleted", [False, True])
@pytest.mark.parametrize("later", [("007", "U"), ("7", "T"), ("7.0", "U")], ids=str)
def test_the_nightly_command_brings_no_erased_row_back(cli, later, is_deleted):
    load(cli, spelled("007"), *BY_NO)
    remove(cli, "erase")
    if is_deleted:
        expire(cli, 2)
    assert "erased" in refused(cli, spelled(*later), *BY_NO, "--skip-deleted", "--assume-new=*")


@pytest.mark.parametrize("options", [[], ["--assume-deleted=s"]], ids=str)
@pytest.mark.parametrize("has_uuids", [False, True])
def test_new_rows_follow_an_erased_row_that_has_expired(cli, has_uuids, options):
    def rows(*numbers):
        return (with_uuids(numbers), *NAMES) if has_uuids else (table(*numbers), *BY_NO)

    load(cli, *rows(1, 2))
    remove(cli, "erase", [1])
    expire(cli, 3)
    assert load(cli, *rows(3, 4), *options) == "2 events imported\n"
    assert "1 event imported, 1 skipped" in load(cli, *rows(1, 5), "--skip-deleted", *options)


def test_the_doubt_names_an_erasure(cli):
    load(cli, table(1), *NAMES)
    remove(cli, "erase")
    expire(cli, 2)
    assert "erased" in refused(cli, table(1), *BY_NO)


def test_another_type_field_stores_no_row_twice(cli):
    load(cli, table(1), *BY_NO)
    assert "--type" in refused(cli, table(1), "--stream=device", "--type=day", "--id=no")
