"""`allsource import` stores no row twice when the order of the rows or the options have changed its id."""

import json
import signal
from uuid import UUID

import pytest

from allsource.cli.transfer.importer import piped
from allsource.cli.transfer.inputs.source import ReadAhead
from tests.support.imports import NAMED, cli, joining, lines, refused, remove
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.long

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


@pytest.mark.parametrize("first", [SORTED, ("--sort",)], ids=["one append", "an append each"])
@pytest.mark.parametrize("removal", [("delete",), ("truncate", 4), ("truncate", 3), ("erase",)], ids=str)
@pytest.mark.parametrize("late", [1, 3, 5])
def test_a_late_row_brings_no_removed_event_back(cli, first, removal, late):
    assert cli.load(days(2, 4, 6), *first)[0] == 0
    remove(cli, *removal)
    for text in (days(2, 4, 6, late), days(*sorted((2, 4, 6, late)))):
        assert "--new-events" in refused(cli, text, *SORTED, "--skip-deleted")
    assert cli.load(days(late), *SORTED, "--new-events") == (0, "1 event imported\n")


@pytest.mark.parametrize("alike", [False, True])
def test_a_file_can_grow_after_its_stream_was_deleted(cli, alike):
    assert cli.load(days(4, 2, alike=alike), "--sort")[0] == 0
    remove(cli, "delete")
    status, printed = cli.load(days(4, 2, 6, alike=alike), *SORTED, "--skip-deleted")
    assert (status, len(cli.events())) == (0, 1), printed


@pytest.mark.parametrize("removal", [(), ("erase", [2]), ("erase",), ("delete",), ("truncate", 2)], ids=str)
def test_a_second_file_may_have_rows_with_the_content_of_the_first(cli, removal):
    assert cli.load(days(1, 2, 3, alike=True), *SORTED)[0] == 0
    if removal:
        remove(cli, *removal)
    before = len(cli.events())
    for numbers in ((12, 11), (12, 11, 13)):
        status, printed = cli.load(days(*numbers, alike=True), *SORTED)
        assert (status, len(cli.events())) == (0, before + len(numbers))
        may_be_edited = bool(removal) and (removal[0] == "erase" or 13 not in numbers)
        assert ("line 2" in printed or "line 3" in printed) == may_be_edited


@pytest.mark.parametrize("alike", [False, True])
@pytest.mark.parametrize("now", [range(12, 29), (*range(1, 12), *range(13, 26))], ids=["start", "middle"])
def test_a_file_that_has_lost_rows_is_refused(cli, now, alike):
    assert cli.load(days(*range(1, 26), alike=alike), *SORTED)[0] == 0
    assert "under another id" in refused(cli, days(*now, alike=alike), *SORTED)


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
    assert "Repeat the earlier options" in refused(cli, lines(row), *NAMED, *second)
    assert cli.load(lines(row), *NAMED, *first) == (0, "0 events imported, 1 was there already\n")
    remove(cli, "delete")
    if "id" not in row:
        assert cli.load(lines(row), *NAMED, *second, "--new-times")[0] == 0
        assert len(cli.events()) == 1


def test_a_row_without_a_time_may_recur_in_another_file(cli):
    one, two = ({"who": "s", "what": what} for what in "AB")
    assert cli.load(lines(one, two), *NAMED)[0] == 0
    assert joining(cli.load(lines(two, one), *NAMED)) == (0, "2 events imported\n")


def test_the_rows_of_a_file_can_be_stored_in_the_streams_of_two_fields(cli):
    for field in ("who", "state"):
        assert cli.load(lines(WHOLE), "--stream", field, "--type", "what") == (0, "1 event imported\n")


def test_sorting_cannot_be_dropped_after_the_only_stream_was_deleted(cli):
    assert cli.load(days(5, 3), *SORTED)[0] == 0
    remove(cli, "delete")
    assert "options" in refused(cli, days(5, 3), "--skip-deleted")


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


@pytest.mark.parametrize(("rows", "options"), [(days, ()), (orders, WRAPPED)], ids=["events", "objects"])
def test_a_file_that_drops_its_oldest_row_is_refused_if_other_rows_lie_between(cli, rows, options):
    for text in (rows(1), rows(*range(10, 29)), rows(1, 2)):
        assert cli.load(text, *options, "--new-times")[0] == 0
    assert "another id" in refused(cli, rows(2, 3), *options, "--new-times")


@pytest.mark.parametrize(
    ("rows", "options", "first"),
    [(days, (), "--keep-times"), (orders, WRAPPED, "--keep-times"), (orders, WRAPPED, "--new-times")],
    ids=["events", "objects", "objects with new times"],
)
def test_a_file_that_drops_a_truncated_row_is_refused(cli, rows, options, first):
    assert cli.load(rows(1, 2), *options, first)[0] == 0
    remove(cli, "truncate", 2)
    assert "another id" in refused(cli, rows(2, 3), *options, "--new-times")
    assert cli.load(rows(3), *options, "--new-times")[0] == 0


def undated(text, **more):
    return lines(*[{"stream": "s", "type": "T", "data": letter, **more} for letter in text])


def objects(text, **more):
    return lines(*[{"who": "s", "what": "T", "letter": letter, **more} for letter in text])


@pytest.mark.parametrize(
    ("rows", "options", "mark"),
    [(undated, (), {"metadata": {"file": 2}}), (objects, NAMED, {"file": 2})],
    ids=["events", "objects"],
)
def test_a_changed_file_without_times_is_refused_and_the_advice_works(cli, rows, options, mark):
    assert cli.load(rows("abcd"), *options)[0] == 0
    for changed in ("abXcd", "abcXd", "abd", "aXcd", "Xabcd", "Xbcd", "bcde", "abcX", "aY"):
        assert "only the new events" in refused(cli, rows(changed), *options), changed
    assert cli.load(rows("abc"), *options) == (0, "0 events imported, 3 were there already\n")
    assert joining(cli.load(rows("aY", **mark), *options)) == (0, "2 events imported\n")
    assert joining(cli.load(rows("abcdY"), *options)) == (0, "1 event imported, 4 were there already\n")


def test_files_without_times_cannot_be_joined_after_their_import(cli):
    for text in ("abc", "def"):
        assert cli.load(undated(text))[0] == 0
    assert "line 4" in refused(cli, undated("abcdef"))


def test_undeleted_rows_without_times_count_as_imported(cli):
    assert cli.load(undated("abc"))[0] == 0
    remove(cli, "delete")
    assert cli.load(undated("abc"), "--undelete")[0] == 0
    assert cli.load(undated("abcd")) == (0, "1 event imported, 3 were there already\n")


def test_equal_rows_without_times_may_recur(cli):
    for text in ("aaaa", "aaaaaa", "baaa"):
        assert cli.load(undated(text))[0] == 0
    assert len(cli.events()) == 10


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


def test_a_pipe_says_where_its_check_has_ended(cli, monkeypatch):
    monkeypatch.setattr(piped, "HELD_BYTES_MAX", 1)
    assert cli.load(undated("a"))[0] == 0
    status, printed = cli.pipe(undated(map(str, range(3000)), metadata={"padding": "x" * 8000}))
    assert (status, "not checked" in printed, len(cli.events())) == (0, True, 3001)


def test_a_pipe_warns_of_derived_ids_after_rows_with_their_own(cli, monkeypatch):
    monkeypatch.setattr(piped, "HELD_BYTES_MAX", 1)
    assert cli.load(undated("a"))[0] == 0
    rows = [
        {"stream": "s", "type": "T", "data": "x" * 8000, "id": str(UUID(int=n + 1))} for n in range(3000)
    ]
    assert "not checked" not in cli.pipe(lines(*rows))[1]
    assert "line 3001: the rest of this pipe is not checked" in cli.pipe(lines(*rows) + undated("b"))[1]


def test_a_signal_ends_the_import_after_what_it_holds_of_a_pipe(cli, monkeypatch):
    take, texts = ReadAhead.take, []

    def take_and_stop(source):
        """The pipe never ends, and a signal follows its text."""
        if texts:
            return b""
        texts.extend(filter(None, iter(lambda: take(source), None)))
        signal.raise_signal(signal.SIGTERM)
        return b"".join(texts)

    assert cli.load(undated("a"))[0] == 0
    monkeypatch.setattr(piped, "PAUSE_S", DEADLINE_S)
    monkeypatch.setattr(ReadAhead, "take", take_and_stop)
    assert (cli.pipe(undated("bcd"))[0], len(cli.events())) == (130, 4)


@pytest.mark.parametrize("change", [{"data": 3}, {"type": "U"}, {"metadata": {"a": 1}}, {"labels": ["a"]}])
def test_an_edited_event_with_its_own_id_is_reported(cli, change):
    rows = [{"stream": "s", "type": "T", "data": {"n": n}, "id": str(UUID(int=n))} for n in (1, 2)]
    assert cli.load(lines(*rows))[0] == 0
    assert cli.load(lines(*rows).replace(b": ", b":")) == (0, "0 events imported, 2 were there already\n")
    status, printed = cli.load(lines(rows[0], rows[1] | change))
    assert (status, "line 2" in printed, "other content" in printed) == (0, True, True), printed


def test_rows_are_recognized_however_their_json_is_written(cli):
    def rewritten(text):
        rows = map(json.loads, text.splitlines())
        return "\n".join(json.dumps(row, sort_keys=True, separators=(",", ":")) for row in rows).encode()

    assert cli.load(orders(1, 2, 3), *WRAPPED)[0] == 0
    refused(cli, rewritten(orders(2, 3, 4)), *WRAPPED, "--new-times")
    refused(cli, rewritten(orders(1)), *NAMED)
    assert cli.load(objects("abcd"), *NAMED)[0] == 0
    refused(cli, rewritten(objects("bcde")), *NAMED)
    assert (cli.load(rewritten(objects("abcde")), *NAMED)[0], len(cli.events())) == (0, 8)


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
    assert joining(cli.load(orders(3), *WRAPPED, *first)) == (0, "1 event imported\n")


def test_different_events_may_share_their_type_and_time(cli):
    assert cli.load(orders(1, 2), *WRAPPED)[0] == 0
    status, printed = cli.load(orders(2, 3).replace(b'"n": ', b'"n": 1'), *WRAPPED)
    assert (status, "line 1" in printed) == (0, True)
    options = (*WRAPPED, "--new-times", "--new-events")
    assert cli.load(orders(1, 2).replace(b'"n": ', b'"n": 2'), *options) == (0, "2 events imported\n")
    refused(cli, orders(2, 4), *options)


def test_the_advice_for_overlapping_files_keeps_them_sorted(cli):
    assert cli.load(days(3, 2, 1), "--sort")[0] == 0
    assert "the same options" in refused(cli, days(5, 4, 3, 2), "--sort")
    assert (cli.load(days(5, 4), "--sort")[0], cli.data()) == (0, [1, 2, 3, 4, 5])


def test_a_file_without_times_cannot_begin_with_the_last_two_events(cli):
    assert cli.load(undated("abc"))[0] == 0
    refused(cli, undated("bcd"))
    assert cli.load(undated("bcd"), "--new-events") == (0, "3 events imported\n")


def test_long_numbers_in_equal_data_are_not_taken_for_a_time(cli):
    for day in (1, 2):
        row = {"stream": "s", "type": "T", "data": {"user": "2024-1-2-3-4-5-" + "6" * 30}}
        assert cli.load(lines({**row, "timestamp": f"2024-01-0{day}"}), "--keep-times")[0] == 0
