"""`allsource import` refuses a row if no id shows whether it is new (rule 140)."""

import json
import signal
from functools import partial
from itertools import product
from uuid import UUID, uuid4

import pytest

from allsource import InvalidRequest, NewEvent
from allsource.cli.transfer.importer import piped
from allsource.cli.transfer.importer.storing import Storing
from allsource.cli.transfer.inputs.source import ReadAhead
from allsource.typed.commands import id_of_key
from tests.support.imports import NAMED, cli, event, lines, refused, remove
from tests.waiting import DEADLINE_S

__all__ = ["cli"]

SORTED = ("--sort", "--new-times")


def days(*numbers, alike=False):
    return lines(
        *[
            {
                "stream": "s",
                "type": "T",
                "data": 0 if alike else day,
                "timestamp": f"2024-03-{day:02}T00:00Z",
            }
            for day in numbers
        ]
    )


@pytest.mark.parametrize("removal", [("delete",), ("truncate", 4), ("truncate", 3), ("erase",)], ids=str)
@pytest.mark.parametrize("late", [1, 3, 5])
def test_a_late_row_brings_no_removed_event_back(cli, removal, late):
    assert cli.load(days(2, 4, 6), *SORTED)[0] == 0
    remove(cli, *removal)
    for text in (days(2, 4, 6, late), days(*sorted((2, 4, 6, late)))):
        refused(cli, text, *SORTED, "--skip-deleted")
    assert cli.load(days(late), *SORTED, "--new-events", "--assume-new=s") == (0, "1 event imported\n")


@pytest.mark.parametrize("alike", [False, True])
def test_a_file_can_grow_after_its_stream_was_deleted(cli, alike):
    assert cli.load(days(4, 2, alike=alike), "--sort")[0] == 0
    remove(cli, "delete")
    status, printed = cli.load(days(4, 2, 6, alike=alike), *SORTED, "--skip-deleted")
    assert (status, len(cli.events())) == (0, 1), printed


@pytest.mark.parametrize("alike", [False, True])
@pytest.mark.parametrize("now", [range(12, 29), (*range(1, 12), *range(13, 26))], ids=["start", "middle"])
def test_a_file_that_has_lost_rows_is_refused(cli, now, alike):
    assert cli.load(days(*range(1, 26), alike=alike), *SORTED)[0] == 0
    assert "--new-events" in refused(cli, days(*now, alike=alike), *SORTED)


@pytest.mark.parametrize(("first", "second"), [((), SORTED), (("--sort",), ()), (SORTED, ("--new-times",))])
def test_sorting_cannot_be_added_or_dropped(cli, first, second):
    text = days(1, 5, 3, alike=True)
    assert cli.load(text, *first)[0] == 0
    assert "options" in refused(cli, text, *second)
    assert (cli.load(text, *first)[0], len(cli.events())) == (0, 3)


WHOLE = {
    "who": "s",
    "what": "T",
    "state": "U",
    "at": "2024-03-01",
    "paid": "2024-03-02",
    "day": "04.03.2024",
}
WITH_DATA = {"who": "s", "what": "T", "at": "2024-03-01", "data": {"paid": "2024-03-02"}}
DAY_FIRST = ("--time", "day", "--time-format", "%d.%m.%Y")


@pytest.mark.parametrize(
    ("row", "one", "other"),
    [
        (WHOLE, ("--time", "at"), ()),
        (WHOLE, ("--time", "at"), ("--time", "paid")),
        (WHOLE, (), ("--type", "state")),
        (WHOLE, (*DAY_FIRST, "--new-times"), ()),
        (WHOLE, DAY_FIRST, ("--time", "day", "--time-format", "%m.%d.%Y")),
        (WITH_DATA, ("--time", "at"), ()),
        (WITH_DATA, ("--time", "at"), ("--time", "at", "--time-format", "%Y-%m-%d")),
        (WITH_DATA | {"id": "0193f1c2-7a00-7000-8000-000000000001"}, ("--time", "at"), ()),
        ({"who": "s", "what": "T", "data": WITH_DATA["data"]}, ("--time", "data.paid"), ()),
    ],
)
@pytest.mark.parametrize("step", [1, -1], ids=["forth", "back"])
def test_other_options_are_refused_until_the_stream_is_deleted(cli, row, one, other, step):
    first, second = (one, other)[::step]
    assert cli.load(lines(row), *NAMED, *first)[0] == 0
    assert "--new-events" in refused(cli, lines(row), *NAMED, *second)
    assert cli.load(lines(row), *NAMED, *first) == (0, "0 events imported, 1 was there already\n")
    remove(cli, "delete")
    if "id" not in row:
        assert cli.load(lines(row), *NAMED, *second, "--new-times", "--assume-new=s")[0] == 0
        assert len(cli.events()) == 1


def test_the_rows_of_a_file_can_be_stored_in_the_streams_of_two_fields(cli):
    for field in ("who", "state"):
        assert cli.load(lines(WHOLE), "--stream", field, "--type", "what") == (0, "1 event imported\n")


def test_sorting_cannot_be_dropped_after_the_only_stream_was_deleted(cli):
    assert cli.load(days(5, 3), *SORTED)[0] == 0
    remove(cli, "delete")
    assert "--assume-deleted" in refused(cli, days(5, 3), "--skip-deleted")


def test_undeleted_rows_count_as_imported(cli):
    def rows(*numbers):
        return lines(*[WHOLE | {"at": f"2024-03-0{day}"} for day in numbers])

    options = (*NAMED, "--time", "at", *SORTED)
    assert cli.load(rows(2, 4, 6), *options)[0] == 0
    remove(cli, "delete")
    assert cli.load(rows(2, 4, 6), *options, "--undelete")[0] == 0
    assert "line 4" in refused(cli, rows(2, 4, 6, 3), *options)
    assert cli.load(rows(2, 4, 6, 7), *options) == (0, "1 event imported, 3 were there already\n")


def orders(*numbers):
    return lines(
        *[{"who": "s", "what": "T", "n": day, "at": f"2024-03-{day:02}T00:00Z"} for day in numbers]
    )


WRAPPED = (*NAMED, "--time", "at")


@pytest.mark.parametrize(
    ("rows", "options", "first"),
    [(days, (), "--keep-times"), (orders, WRAPPED, "--keep-times"), (orders, WRAPPED, "--new-times")],
    ids=["events", "objects", "objects with new times"],
)
def test_a_file_that_drops_a_truncated_row_is_refused(cli, rows, options, first):
    assert cli.load(rows(1, 2), *options, first)[0] == 0
    remove(cli, "truncate", 2)
    assert "--assume-new" in refused(cli, rows(2, 3), *options, "--new-times")
    assert "--new-events" in refused(cli, rows(2, 3), *options, "--new-times", "--assume-new=s")
    assert cli.load(rows(3), *options, "--new-times", "--assume-new=s", "--new-events")[0] == 0


def undated(text, **more):
    return lines(*[{"stream": "s", "type": "T", "data": letter, **more} for letter in text])


def objects(text, **more):
    return lines(*[{"who": "s", "what": "T", "letter": letter, **more} for letter in text])


def test_undeleted_rows_without_times_count_as_imported(cli):
    assert cli.load(undated("abc"))[0] == 0
    remove(cli, "delete")
    assert cli.load(undated("abc"), "--undelete")[0] == 0
    assert cli.load(undated("abcd")) == (0, "1 event imported, 3 were there already\n")


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ((days(1, 3),), (days(1, 2, 3), "--new-times")),
        ((days(1, 3), "--keep-times"), (days(3, 4), "--keep-times")),
        ((undated("abc"),), (undated("aXbc") + b"{",)),
        ((lines(WHOLE), *NAMED), (lines(WHOLE), *NAMED, "--time", "at", "--new-times")),
    ],
    ids=["inserted", "removed", "undated", "other options"],
)
def test_a_pipe_is_checked_for_rows_under_other_ids(cli, monkeypatch, first, second):
    monkeypatch.setattr(piped, "PAUSE_S", DEADLINE_S)
    monkeypatch.setattr(piped, "HOLD_S", DEADLINE_S)
    assert cli.pipe(*first)[0] == 0
    before = cli.events()
    assert (cli.pipe(*second)[0], cli.events()) == (1, before)
    assert (cli.pipe(*first)[0], cli.events()) == (0, before)


def test_a_signal_ends_the_import_after_what_it_holds_of_a_pipe(cli, monkeypatch):
    take, texts = ReadAhead.take, []

    def take_and_stop(source):
        """The pipe never ends, and a signal follows its text."""
        if texts:
            return b""
        texts.extend(filter(None, iter(lambda: take(source), None)))
        signal.raise_signal(signal.SIGTERM)
        return b"".join(texts)

    remove(cli, "append", NewEvent.json("T", 0))
    monkeypatch.setattr(piped, "PAUSE_S", DEADLINE_S)
    monkeypatch.setattr(ReadAhead, "take", take_and_stop)
    assert (cli.pipe(undated("bcd"))[0], len(cli.events())) == (130, 4)


def test_rows_are_recognized_however_their_json_is_written(cli):
    def rewritten(text):
        rows = map(json.loads, text.splitlines())
        return "\n".join(json.dumps(row, sort_keys=True, separators=(",", ":")) for row in rows).encode()

    assert cli.load(orders(1, 2, 3), *WRAPPED)[0] == 0
    refused(cli, rewritten(orders(2, 3, 4)), *WRAPPED, "--new-times")
    refused(cli, rewritten(orders(1)), *NAMED)
    assert cli.load(objects("abcd"), *NAMED, "--new-events")[0] == 0
    refused(cli, rewritten(objects("bcde")), *NAMED)
    assert cli.load(rewritten(objects("abcde")), *NAMED, "--new-events", "--again")[0] == 0
    assert len(cli.events()) == 8


@pytest.mark.parametrize("first", [(), ("--new-times",)], ids=["kept times", "new times"])
def test_edited_rows_are_refused(cli, first):
    assert cli.load(orders(1, 2), *WRAPPED, *first)[0] == 0
    for text in (
        orders(1, 2, 3).replace(b"}", b', "note": ""}'),
        orders(2).replace(b"}", b', "note": ""}'),
        orders(1, 2, 3).replace(b'"n": ', b'"n": 1'),
        orders(1, 2, 3).replace(b'"n": 2', b'"n": 7'),
    ):
        for options in ((), ("--new-times",), SORTED):
            assert "--new-events" in refused(cli, text, *WRAPPED, *options)
    assert cli.load(orders(3), *WRAPPED, *first, "--new-events") == (0, "1 event imported\n")


def test_the_advice_for_overlapping_files_keeps_them_sorted(cli):
    assert cli.load(days(3, 2, 1), "--sort")[0] == 0
    assert "--new-events" in refused(cli, days(5, 4, 3, 2), "--sort")
    assert (cli.load(days(5, 4), "--sort", "--new-events")[0], cli.data()) == (0, [1, 2, 3, 4, 5])


def test_a_file_without_times_cannot_begin_with_the_last_two_events(cli):
    assert cli.load(undated("abc"))[0] == 0
    refused(cli, undated("bcd"))
    assert cli.load(undated("bcd"), "--new-events") == (0, "3 events imported\n")


@pytest.mark.parametrize(("rows", "options"), [(undated, ()), (objects, NAMED)], ids=["events", "objects"])
def test_a_file_without_ids_can_only_grow(cli, rows, options):
    assert cli.load(rows("abcd"), *options)[0] == 0
    for changed in ("abXcd", "abd", "aXcd", "Xabcd", "bcde", "de", "abcX", "XY"):
        assert "--new-events" in refused(cli, rows(changed), *options), changed
    assert cli.load(rows("abc"), *options) == (0, "0 events imported, 3 were there already\n")
    assert cli.load(rows("abcdd"), *options) == (0, "1 event imported, 4 were there already\n")
    assert cli.load(rows("XY"), *options, "--new-events") == (0, "2 events imported\n")
    assert cli.load(rows("XY"), *options) == (0, "0 events imported, 2 were there already\n")


def test_a_doubt_in_one_stream_keeps_the_rows_of_all_streams_out(cli):
    assert cli.load(lines(event(1)))[0] == 0
    assert "line 3001" in refused(cli, lines(*(event(n, f"t{n % 7}") for n in range(3000)), event(2)))


def test_the_events_of_applications_are_no_overlap(cli):
    with cli.node.blocking_client() as client:
        client.append("s", NewEvent.json("T", 0))
    assert cli.load(lines(event(1))) == (0, "1 event imported\n")


@pytest.mark.parametrize("has_ids", [False, True])
def test_the_rules_apply_to_the_end_of_a_long_pipe(cli, monkeypatch, has_ids):
    def rows(stream, numbers, padding="x" * 8000):
        ids = [{"id": str(UUID(int=n + 1))} if has_ids else {} for n in numbers]
        return lines(*(event([n, padding], stream, **id_) for n, id_ in zip(numbers, ids, strict=True)))

    monkeypatch.setattr(piped, "HELD_BYTES_MAX", 1)
    assert cli.load(rows("s", [5000]))[0] == 0
    long = rows("t", range(1200))
    status, printed = cli.pipe(long + rows("s", [5000], "edited"))
    assert (status, "line 1201" in printed, len(cli.events())) == (1, True, 1), printed
    assert (cli.pipe(long + rows("s", [5000, 5001]))[0], len(cli.events())) == (0, 2)
    assert len(cli.events("t")) == 1200


@pytest.mark.parametrize("change", [{"data": 3}, {"type": "U"}, {"metadata": {"a": 1}}, {"labels": ["a"]}])
def test_an_edited_row_with_a_stored_id_is_refused_until_it_is_skipped(cli, change):
    one, two, three = (event({"n": n}, id=str(UUID(int=n))) for n in (1, 2, 3))
    assert cli.load(lines(one, two))[0] == 0
    assert cli.load(lines(one, two).replace(b": ", b":")) == (
        0,
        "0 events imported, 2 were there already\n",
    )
    printed = refused(cli, lines(one, two | change, three))
    assert ("line 2" in printed, "--skip-edited" in printed) == (True, True)
    assert cli.load(lines(one, two | change, three), "--skip-edited")[0] == 0
    assert cli.data() == [{"n": 1}, {"n": 2}, {"n": 3}]


def test_a_cloudevent_that_is_delivered_again_is_not_edited(cli):
    first = {"specversion": "1.0", "id": "1", "source": "/a", "type": "T", "subject": "s", "data": 1}
    for attempt in (1, 2):
        assert cli.load(lines(first | {"attempt": attempt}))[0] == 0
    assert "--skip-edited" in refused(cli, lines(first | {"data": 2}))
    assert cli.data() == [1]


def test_rows_cannot_gain_ids_unnoticed(cli):
    assert cli.load(lines(event(1)))[0] == 0
    assert "--new-events" in refused(cli, lines(event(1, id=str(uuid4()))))


def test_decreasing_versions_need_a_choice(cli):
    text = lines(event(0, "t", version=3), event("b", version=2), event("a", version=1))
    printed = refused(cli, text)
    assert ("line 3" in printed, "--unordered" in printed) == (True, True)
    assert (cli.load(text, "--unordered")[0], cli.data()) == (0, ["b", "a"])


@pytest.mark.parametrize("second", [2, "edited"])
def test_a_version_that_repeats_without_an_id_needs_a_choice(cli, second):
    rows = [event(1, version=1), event(2, version=2), event(second, version=2), event(3, version=3)]
    printed = refused(cli, lines(*rows))
    assert ("line 3" in printed, "--unordered" in printed) == (True, True)
    assert (cli.load(lines(*rows), "--unordered")[0], cli.data()) == (0, [1, 2, second, 3])


def test_rows_with_ids_can_share_a_version(cli):
    rows = [event(number, version=1, id=str(UUID(int=number))) for number in (1, 2, 2)]
    assert (cli.load(lines(*rows))[0], cli.data()) == (0, [1, 2])


@pytest.mark.parametrize("choice", ["--keep-times", "--new-times"])
def test_a_timestamp_needs_a_choice(cli, choice):
    cli.file.write_bytes(days(1))
    status, printed = cli("import", cli.file)
    assert (status, choice in printed, cli.events()) == (1, True, [])
    assert cli("import", cli.file, choice) == (0, "1 event imported\n")
    assert (cli.events()[0].timestamp.year == 2024) == (choice == "--keep-times")


ROW = {"who": "s", "what": "T", "state": "U", "no": 1, "code": "a", "at": "2024-03-01"}
BY_NUMBER = (*NAMED, "--id", "no")
READINGS = {
    "derived": (ROW, NAMED),
    "other type": (ROW, (*NAMED, "--type", "state")),
    "dated": (ROW, (*NAMED, "--time", "at", "--new-times")),
    "edited": (ROW | {"note": ""}, NAMED),
    "field": (ROW, BY_NUMBER),
    "field and other type": (ROW, (*BY_NUMBER, "--type", "state")),
    "other field": (ROW, (*NAMED, "--id", "code")),
}


@pytest.mark.parametrize("is_deleted", [False, True])
@pytest.mark.parametrize("first", READINGS)
def test_an_erased_row_does_not_return_however_it_is_read(cli, first, is_deleted):
    row, options = READINGS[first]
    assert cli.load(lines(row), *options)[0] == 0
    remove(cli, "erase")
    if is_deleted:
        remove(cli, "delete")
    before = cli.events()
    for name, (row, options) in READINGS.items():
        status, printed = cli.load(lines(row), *options, "--skip-deleted")
        assert (status, cli.events()) == (name != first, before), f"{name}: {printed}"


def test_an_erased_row_does_not_return_without_its_id(cli):
    assert cli.load(lines(event(1, id=str(uuid4()))))[0] == 0
    remove(cli, "erase")
    assert "--new-events" in refused(cli, undated([1]))
    assert cli.load(undated([2]), "--new-events") == (0, "1 event imported\n")
    assert cli.load(undated([2, 3])) == (0, "1 event imported, 1 was there already\n")


def test_new_ids_of_the_same_field_follow_an_erased_row(cli):
    assert cli.load(lines(ROW), *BY_NUMBER)[0] == 0
    remove(cli, "erase")
    assert cli.load(lines(ROW | {"no": 2}), *BY_NUMBER) == (0, "1 event imported\n")


@pytest.mark.parametrize("load", ["load", "pipe"])
def test_new_ids_of_any_type_follow_an_erased_row(cli, load):
    assert cli.load(lines(ROW), *BY_NUMBER)[0] == 0
    remove(cli, "append", NewEvent.json("Command", 0, id=id_of_key("s", "key")))
    remove(cli, "erase")
    for number, type_ in enumerate("UV", 2):
        text = lines(ROW | {"no": number, "what": type_})
        assert getattr(cli, load)(text, *BY_NUMBER) == (0, "1 event imported\n")


@pytest.mark.parametrize("options", [NAMED, BY_NUMBER], ids=["derived", "field"])
@pytest.mark.parametrize("change", [{"what": "U"}, {"what": "U", "no": "1.0"}, {"no": "01"}], ids=str)
def test_an_erased_row_does_not_return_edited_beside_a_stored_one(cli, options, change):
    other = ROW | {"no": 2, "what": "V"}
    assert cli.load(lines(other, ROW), *options)[0] == 0
    remove(cli, "erase", [2])
    assert "line 2" in refused(cli, lines(other, ROW | change), *options)


@pytest.mark.parametrize(("first", "second"), [("007", "7"), ("7", "7.0"), ("7.0", "7"), ("07", "7.00")])
def test_a_number_that_is_spelled_differently_is_no_new_id(cli, first, second):
    assert cli.load(lines(ROW | {"no": first}), *BY_NUMBER)[0] == 0
    assert "line 2" in refused(cli, lines(ROW | {"no": "70"}, ROW | {"no": second}), *BY_NUMBER)
    text = lines(ROW | {"no": first}, ROW | {"no": second})
    assert cli.load(text, *BY_NUMBER) == (0, "1 event imported, 1 was there already\n")


def test_another_type_field_is_noticed_beside_a_new_field(cli):
    assert cli.load(lines(ROW), *BY_NUMBER)[0] == 0
    assert "--type" in refused(cli, lines(ROW | {"note": ""}), *BY_NUMBER, "--type", "state")


@pytest.mark.parametrize(("rows", "options"), [(undated, ()), (objects, NAMED)], ids=["events", "objects"])
def test_a_row_without_an_id_cannot_change_its_type(cli, rows, options):
    assert cli.load(rows("a"), *options)[0] == 0
    assert "--new-events" in refused(cli, rows("a").replace(b'"T"', b'"U"'), *options)


def advised(printed):
    """The options that an error advises for rows that are all new."""
    return ("--input-name", "today") if "--input-name" in printed else ("--new-events",)


@pytest.mark.parametrize(
    ("rows", "options"),
    [
        (undated, ()),
        (partial(undated, metadata={"b": 1.0, "a": "é"}, labels=["x", "a"], type="Ü"), ()),
        (objects, (*NAMED, "--schema-version", "2")),
        (lambda text: table(*(f"{letter},s,T" for letter in text)), NAMED),
    ],
    ids=["events", "metadata", "objects", "table"],
)
def test_new_events_stores_each_file_that_begins_like_an_earlier_one_once(cli, rows, options):
    files = ["oab", "oac", "od", "ode"]
    assert cli.load(rows(files[0]), *options)[0] == 0
    for text in files[1:]:
        assert advised(refused(cli, rows(text), *options)) == ("--new-events",)
        assert cli.load(rows(text), *options, "--new-events") == (0, f"{len(text)} events imported\n")
    for text, more in product(files, [(), ("--new-events",), ("--new-events", "--again")]):
        printed = f"0 events imported, {len(text)} were there already\n"
        assert cli.load(rows(text), *options, *more) == (0, printed), (text, more)


def test_a_fork_in_one_stream_makes_the_rows_of_all_streams_new(cli):
    for text in ("oa", "ob", "ob"):
        assert cli.load(undated("o", stream="t") + undated(text), "--new-events")[0] == 0
    assert (cli.data(), cli.data("t")) == (list("oaob"), list("oo"))


@pytest.mark.parametrize("more", [(), ("--again",)])
@pytest.mark.parametrize("stored", [1, 2])
def test_an_interrupted_file_that_begins_like_an_earlier_one_is_continued(cli, monkeypatch, stored, more):
    async def store_some(storing, items):
        await store(storing, list(items)[:stored])
        raise InvalidRequest("interrupted")

    store = Storing.store
    assert cli.load(undated("oa"))[0] == 0
    with monkeypatch.context() as patch:
        patch.setattr(Storing, "store", store_some)
        assert cli.load(undated("obc"), "--new-events")[0] == 1
    assert cli.load(undated("ox"), "--new-events")[0] == 0
    assert cli.load(undated("obc"), "--new-events", *more)[0] == 0
    assert cli.data() == list("oa" + "obc"[:stored] + "ox" + "obc"[stored:])


@pytest.mark.parametrize("removal", [("erase",), ("truncate", 4), ("delete",)], ids=str)
def test_a_removed_file_that_began_like_an_earlier_one_does_not_return(cli, removal):
    for text in ("oa", "ob"):
        assert cli.load(undated(text), "--new-events")[0] == 0
    remove(cli, *removal)
    before = cli.events()
    status, printed = cli.load(undated("ob"), "--new-events", "--skip-deleted")
    assert (status, cli.events()) == (0, before), printed


@pytest.mark.parametrize(("load", "is_erased"), [("pipe", False), ("load", True)])
def test_an_input_that_shows_no_fork_is_advised_to_take_a_name(cli, load, is_erased):
    assert cli.load(undated("oa"))[0] == 0
    if is_erased:
        remove(cli, "erase", [2])
    run = getattr(cli, load)
    for options in ((), ("--new-events",)):
        status, printed = run(undated("ob"), *options)
        assert (status, advised(printed)) == (1, ("--input-name", "today"))
    assert run(undated("ob"), *advised(printed)) == (0, "2 events imported\n")
    assert run(undated("obc"), *advised(printed)) == (0, "1 event imported, 2 were there already\n")


@pytest.mark.parametrize("later", ["o", "oa", "oab"])
def test_a_name_tells_an_input_from_one_that_it_may_repeat_or_continue(cli, later):
    assert cli.load(undated("oa"))[0] == 0
    if later != "oa":
        assert "--again" in refused(cli, undated(later), "--new-events")
    for _ in range(2):
        assert cli.load(undated(later), "--input-name", "today")[0] == 0
    assert cli.data() == list("oa" + later)


@pytest.mark.parametrize("load", ["load", "pipe"])
def test_a_changed_input_is_not_stored_again_under_its_name(cli, load):
    run, named = getattr(cli, load), ("--input-name", "today")
    assert run(undated("abc"), *named)[0] == 0
    for changed, more in product(["Abc", "xabc", "aBc", "bc", "abC"], [(), ("--again",)]):
        status, printed = run(undated(changed), *named, *more)
        assert (status, "--again" in printed, cli.data()) == (1, False, list("abc")), (changed, printed)
    assert run(undated("B"), "--input-name", "correction")[0] == 0
    assert [run(undated(text), *named)[0] for text in ("ab", "abcd")] == [0, 0]
    assert (cli.load(undated("e"), "--input-name", "")[0], cli.data()) == (2, list("abcBd"))


@pytest.mark.parametrize("stored", [b"", undated("x")], ids=["empty store", "used store"])
def test_a_named_pipe_is_compared_in_batches(cli, monkeypatch, stored):
    monkeypatch.setattr("allsource.cli.transfer.importer.piped.HELD_BYTES_MAX", 1)
    monkeypatch.setattr("allsource.cli.transfer.importer.batching.APPEND_EVENTS_MAX", 1)
    cli.load(stored)
    options, text = (*NAMED, "--input-name", "today"), table("1,t,T", "2,t,T") + table("3,t,T")
    assert [cli.pipe(each, *options)[0] for each in (text, text + b"4,t,T\n")] == [0, 0]
    assert cli.pipe(text.replace(b"1,", b"0,"), *options)[0] == 1
    assert [data["no"] for data in cli.data("t")] == list("1234")


def test_again_does_not_repeat_the_rows_after_an_edited_one(cli):
    assert cli.load(undated("abc"))[0] == 0
    assert "line 3" in refused(cli, undated("aBc"), "--new-events", "--again")


def test_a_grown_file_does_not_continue_the_other_file_that_began_like_it(cli):
    for text in ("oa", "ob"):
        assert cli.load(undated(text), "--new-events")[0] == 0
    printed = refused(cli, undated("obc"), "--new-events", "--again")
    assert (cli.load(undated("c"), *advised(printed))[0], cli.data()) == (0, list("oaobc"))


def test_two_files_without_ids_can_grow_in_one_stream(cli):
    for text in ("a", "x", "ab", "xy", "ab", "abc"):
        assert cli.load(undated(text), "--new-events", "--again")[0] == 0
    assert cli.data() == list("axbyc")


@pytest.mark.parametrize("removal", [None, "erase", "delete"])
@pytest.mark.parametrize("later", ["a", "ab"])
def test_a_new_event_that_equals_an_earlier_inputs_only_row_is_not_dropped(cli, later, removal):
    assert cli.load(undated("a"))[0] == 0
    if removal:
        remove(cli, removal)
    text = lines(event(0, "t")) + undated(later)
    assert "--again" in refused(cli, text, "--new-events", "--skip-deleted")
    printed = cli.load(text, "--new-events", "--skip-deleted", "--again")[1]
    assert printed.startswith(f"{len(later)} event"), printed


def table(*rows, header="no,who,what"):
    return "\n".join([header, *rows, ""]).encode()


@pytest.mark.parametrize("load", ["load", "pipe"])
@pytest.mark.parametrize("is_erased", [False, True])
def test_concatenated_tables_without_ids_may_overlap(cli, load, is_erased):
    first, second = table("1,s,T", "2,s,T"), table("2,s,T", "3,s,T")
    if is_erased:
        assert cli.load(first, *NAMED)[0] == 0
        remove(cli, "erase", [2])
    before = cli.events()
    status, printed = getattr(cli, load)(first + second, *NAMED)
    assert (status, "line 5" in printed, "header" in printed, cli.events()) == (1, True, True, before)
    assert getattr(cli, load)(first + second, *NAMED, "--new-events", "--again")[0] == 0
    assert getattr(cli, load)(first + second, *NAMED) == (0, "0 events imported, 4 were there already\n")


def test_concatenated_tables_with_ids_are_merged(cli):
    assert (cli.pipe(table("1,s,T") + table("1,s,T", "2,s,T"), *BY_NUMBER)[0], len(cli.events())) == (0, 2)


@pytest.mark.parametrize("header", ["Nr,Who,What", "who,nr,what", "no,who,kind", "no,name,what"])
def test_a_second_header_that_differs_is_no_row(cli, header):
    printed = refused(cli, table("1,s,T") + table("2,s,T", header=header), *BY_NUMBER)
    assert ("line 3" in printed, "header" in printed) == (True, True)
    assert cli.load(table("1,s,What", "2,who,T"), *BY_NUMBER) == (0, "2 events imported\n")


@pytest.mark.parametrize("options", [NAMED, BY_NUMBER], ids=["derived", "field"])
def test_rows_for_a_stream_that_is_deleted_forever_are_refused_or_skipped(cli, options):
    assert cli.load(table("1,s,T"), *options)[0] == 0
    with cli.node.blocking_client() as client:
        client.delete("s", forever=True)
    text = table("2,t,T", "1,s,T", "3,s,T", "4,t,T")
    assert "--skip-deleted" in refused(cli, text, *options)
    status, printed = cli.load(text, *options, "--skip-deleted")
    assert (status, "2 skipped" in printed, len(cli.events("t"))) == (0, True, 2), printed


@pytest.mark.parametrize("header", ['who,what,"sum\n(EUR)"', 'who,"sum\r\n(EUR)",what'])
def test_a_line_break_in_the_header_is_named(cli, header):
    assert "header has a line break" in refused(cli, f"{header}\ns,T,5\ns,T,6\n".encode(), *NAMED)


@pytest.mark.parametrize("options", [NAMED, BY_NUMBER], ids=["derived", "field"])
def test_a_hashed_id_of_an_application_is_no_earlier_import(cli, options):
    remove(cli, "append", NewEvent.json("T", {"no": 1}, id=id_of_key("s", "key")))
    assert cli.load(lines(ROW), *options) == (0, "1 event imported\n")


def test_rows_cannot_lose_their_ids_or_gain_a_field_for_them_unnoticed(cli):
    assert cli.load(lines(event(1, id=str(uuid4())), event(1, "t")))[0] == 0
    assert "--new-events" in refused(cli, lines(event(1)))
    assert "--new-events" in refused(cli, lines(event(1, "t", no=1)), "--type=type", "--id=no")
