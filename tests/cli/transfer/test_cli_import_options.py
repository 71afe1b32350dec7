"""`allsource import` remembers the options that read an input, so other options store no row twice."""

import asyncio
from uuid import UUID

import pytest

from allsource.cli.transfer.importer import piped
from allsource.cli.transfer.precautions import resembling
from allsource.cli.transfer.precautions.input_mark import InputMark
from tests.node.users import grant
from tests.support.imports import NAMED, cli, joining, lines, refused, remove
from tests.support.transfers import starting
from tests.waiting import DEADLINE_S

pytestmark = pytest.mark.long

__all__ = ["cli"]

DAY_FIRST, MONTH_FIRST = "%d.%m.%Y", "%m.%d.%Y"


def rows(*times, **more):
    return lines(*[{"who": "s", "what": "T", "at": at, "data": {}, **more} for at in times])


def read_as(time_format, *more):
    return (*NAMED, "--time", "at", "--time-format", time_format, *more)


@pytest.mark.parametrize("how", ["load", "pipe"])
@pytest.mark.parametrize("more", [{}, {"note": "x"}], ids=["own data", "whole row"])
@pytest.mark.parametrize(
    ("times", "one", "other"),
    [
        (["2024-011"], "%Y-%j", "%Y-%m%d"),
        (["2024-W10-3"], "%G-W%V-%u", "%Y-W%m-%d"),
        (["03/04"], "%d/%m", "%m/%d"),
        (["01.01.2024", "02.01.2024"], DAY_FIRST, MONTH_FIRST),
    ],
)
def test_another_format_or_none_is_refused(cli, monkeypatch, how, more, times, one, other):
    monkeypatch.setattr(piped, "PAUSE_S", DEADLINE_S)
    text, run = rows(*times, **more), getattr(cli, how)
    assert run(text, *read_as(one, "--new-times"))[0] == 0
    for options in (read_as(other), NAMED, (*NAMED, "--time", "at")):
        status, printed = run(text, *options, "--new-times")
        assert (status, "Repeat the earlier options" in printed) == (1, True), options
    grown = text + rows(times[-1], **more)
    assert run(grown, *read_as(one, "--new-times"))[0] == 0
    assert len(cli.events()) == len(times) + 1


def test_a_format_that_sorts_another_row_first_is_refused(cli):
    text = rows("02.01.2024", "01.02.2024", "03.04.2024")
    text = text.replace(b'"s"', b'"other"', 1)
    assert cli.load(text, *read_as(DAY_FIRST, "--sort"))[0] == 0
    assert "earlier options" in refused(cli, text, *read_as(MONTH_FIRST, "--sort"))


@pytest.mark.parametrize("more", [(), ("--new-times",)], ids=["kept times", "new times"])
def test_monthly_files_may_have_equal_data(cli, more):
    for month in (1, 2, 3):
        days = [f"0{day}.0{month}.2024" for day in (1, 2, 3)]
        result = cli.load(rows(*days[:2]), *read_as(DAY_FIRST, *more))
        assert (result if month == 1 else joining(result)) == (0, "2 events imported\n")
        assert cli.load(rows(*days), *read_as(DAY_FIRST, *more))[0] == 0
    assert joining(cli.load(rows("04.01.2024"), *read_as(MONTH_FIRST, *more))) == (0, "1 event imported\n")
    assert len(cli.events()) == 10


def test_options_that_gave_some_rows_the_same_ids_are_checked_for_the_others(cli):
    same, both = rows("01.01.2024"), rows("01.01.2024", "02.01.2024")
    assert cli.load(both, *read_as(DAY_FIRST))[0] == 0
    assert cli.load(same, *read_as(MONTH_FIRST)) == (0, "0 events imported, 1 was there already\n")
    assert "earlier options" in refused(cli, both, *read_as(MONTH_FIRST))
    assert cli.load(both + rows("03.01.2024"), *read_as(DAY_FIRST))[0] == 0
    assert len(cli.events()) == 3


def test_the_advice_works(cli):
    first, second = read_as(DAY_FIRST, "--new-times"), read_as(MONTH_FIRST, "--new-times")
    assert cli.load(rows("02.01.2024"), *first)[0] == 0
    assert "file of their own" in refused(cli, rows("02.01.2024", "01.13.2024"), *second)
    assert joining(cli.load(rows("01.13.2024"), *second)) == (0, "1 event imported\n")
    remove(cli, "delete")
    for text in (rows("02.01.2024"), rows("05.05.2024"), rows("02.01.2024", "02.02.2024")):
        assert cli.load(text, *second)[0] == 0
    assert len(cli.events()) == 3


@pytest.mark.parametrize("removal", [("erase",), ("erase", [1]), ("truncate", 2)], ids=str)
def test_other_options_are_refused_after_the_first_row_was_removed(cli, removal):
    text = lines(*[{"who": "s", "what": "T", "state": "U", "n": n} for n in range(2)])
    assert cli.load(text, *NAMED)[0] == 0
    remove(cli, *removal)
    assert "earlier options" in refused(cli, text, "--stream", "who", "--type", "state")


def test_the_advice_works_for_another_stream_with_an_erased_event(cli):
    assert cli.load(rows("2023-01-01"), *NAMED, "--time", "at", "--new-times")[0] == 0
    remove(cli, "erase")
    first, second = (rows(f"2024-01-0{day}", order="o") for day in (1, 2))
    assert cli.load(first + second, "--stream", "order", "--type", "what")[0] == 0
    assert "move another event" in refused(cli, first + second, *NAMED)
    assert cli.load(second + first, *NAMED)[0] == 0


def test_every_stream_counts(cli, monkeypatch):
    monkeypatch.setattr(resembling, "_SAMPLES", 1)
    text = lines(*[{"who": who, "what": "T", "state": "U"} for who in ("s", "other")])
    assert cli.load(text, *NAMED)[0] == 0
    remove(cli, "delete")
    assert "'other'" in refused(cli, text, "--stream", "who", "--type", "state")


def test_another_encoding_is_refused_if_it_changes_a_stored_row(cli):
    text = b"who,what,at,city\ns,T,2024-01-01,Bonn\n"
    options = (*NAMED, "--time", "at", "--new-times")
    assert cli.load(text, *options)[0] == 0
    text += "s,T,2024-01-02,Köln\n".encode("windows-1252")
    assert cli.load(text, *options, "--encoding", "windows-1252")[0] == 0
    assert "earlier options" in refused(cli, text, *options, "--encoding", "windows-1251")


def test_another_encoding_is_refused_if_it_changes_the_first_stream(cli):
    text = "who,what\nDvořák,T\nsmith,Ř\n".encode("windows-1250")
    assert cli.load(text, *NAMED, "--encoding", "windows-1252")[0] == 0
    assert "earlier options" in refused(cli, text, *NAMED, "--encoding", "windows-1250")


def stored(cli):
    with cli.node.blocking_client() as client:
        return sorted((event.stream, event.type) for event in client.scan() if event.stream[0] != "$")


@pytest.mark.parametrize(
    ("name", "right", "wrong"),
    [
        ("Jörg", "cp1252", "cp850"),
        ("Jörg", None, "cp1252"),
        ("Voilà", None, "cp1252"),
        ("Мария", "cp1251", "cp866"),
        ("Bogotá", "cp850", "cp1252"),
        ("山田花子", "shift_jis", "cp850"),
        ("ávila", "cp850", "cp1252"),
    ],
)
@pytest.mark.parametrize("is_wrong_first", [True, False])
def test_another_encoding_is_refused_if_it_renames_a_stream(cli, name, right, wrong, is_wrong_first):
    text = f"who,what,n\n{name},A,x\nAnn,A,x\n{name},B,y\n".encode(right or "utf-8")
    correct, misread = ((*NAMED, *(("--encoding", each) if each else ())) for each in (right, wrong))
    first, second = (misread, correct) if is_wrong_first else (correct, misread)
    assert cli.load(text, *first)[0] == 0
    (earlier,) = {stream for stream, _ in stored(cli)} - {"Ann"}
    assert f"such as {earlier!r}, and add --new-times --undelete" in refused(cli, text, *second)
    if is_wrong_first:
        with cli.node.blocking_client() as client:
            client.delete(earlier)
        assert cli.load(text, *correct, "--new-times", "--undelete")[0] == 0
        assert "--encoding" in refused(cli, text, *misread)
    assert cli.load(text + f"{name},C,z\n".encode(right or "utf-8"), *correct)[0] == 0
    assert stored(cli) == [("Ann", "A"), (name, "A"), (name, "B"), (name, "C")]


def test_a_renamed_stream_is_found_after_other_options_have_read_the_input(cli):
    text = "who,what\nJörg,A\n".encode("cp1252")
    assert cli.load(text, *NAMED, "--encoding", "cp850")[0] == 0
    assert cli.load(text, "--stream-name", "all", "--type", "what", "--encoding", "cp1252")[0] == 0
    assert "J÷rg" in refused(cli, text, *NAMED, "--encoding", "cp1252")
    assert "J÷rg" in refused(cli, text, "--stream", "who", "--type", "who", "--encoding", "cp1252")


@pytest.mark.parametrize("event_id", [UUID(int=1), UUID("00000000-0000-8000-8000-000000000001")], ids=str)
def test_a_renamed_stream_is_found_if_its_rows_have_ids(cli, event_id):
    text = f"stream,type,data,id\nJörg,A,1,{event_id}\n".encode("cp1252")
    assert cli.load(text, "--encoding", "cp850")[0] == 0
    assert "J÷rg" in refused(cli, text, "--encoding", "cp1252")


@pytest.mark.parametrize(
    ("name", "right", "wrong"),
    [("Иван", "cp1251", "cp1252"), ("Jörg", "utf-8", "cp1252"), ("山田\u3000\u3000", "shift_jis", "cp437")],
)
@pytest.mark.parametrize("is_wrong_first", [True, False])
def test_a_renamed_stream_is_found_without_a_mark(cli, name, right, wrong, is_wrong_first):
    first, second = (wrong, right) if is_wrong_first else (right, wrong)
    assert cli.load(f"who,what\nu-{name},A\n".encode(right), *NAMED, "--encoding", first)[0] == 0
    ((earlier, _),) = stored(cli)
    text = f"who,what\nu-Ann,A\nu-{name},A\n".encode(right)
    assert f"such as {earlier!r}" in refused(cli, text, *NAMED, "--encoding", second)
    assert cli.load(f"who,what\nu-{name},B\n".encode(right), *NAMED, "--encoding", second)[0] == 0


def test_a_renamed_stream_is_found_by_a_user_who_may_read_only_some_prefixes(tmp_path, capsys):
    with starting(tmp_path, capsys) as start:
        target = start(clerk=[grant("read", "append", streams="a-* b-*")])
        target.user = "clerk"
        target.file.write_bytes("who,what\na-Ann,A\nb-Jörg,A\n".encode("cp1252"))
        target.load(*NAMED, "--encoding", "cp850")
        assert "such as 'b-J÷rg'" in target.load(*NAMED, "--encoding", "cp1252", status=1)


def test_similar_names_in_other_files_are_accepted(cli):
    for name in ("Jörg", "Järg", "Jürg", "u-", "u-я", "u-\u0412", "u-\u041a"):
        assert cli.load(f"who,what\n{name},A\n".encode(), *NAMED) == (0, "1 event imported\n")


@pytest.mark.parametrize(
    ("one", "other", "encoding", "warns"),
    [
        ("i-Äberg,A,x", "i-Øberg,A,x", "cp1252", False),
        ("7\u0410,A,x", "7\u0431,A,x", "cp1251", True),  # KOI8-R reads the second as the first
        ("7\u0410\u0411,A,Да", "7\u0431\u0432,A,Нет", "cp1251", False),
    ],
)
def test_another_file_in_the_same_encoding_is_accepted(cli, one, other, encoding, warns):
    for row in (one, other):
        status, printed = cli.load(f"who,what,n\n{row}\n".encode(encoding), *NAMED, "--encoding", encoding)
        assert status == 0, printed
    assert (len(stored(cli)), "--encoding" in printed, "delete" in printed) == (2, warns, False)


@pytest.mark.parametrize(("header", "options"), [("who,what,n", NAMED), ("stream,type,data", ())])
def test_ids_let_another_file_in_that_looks_like_a_misread_one(cli, header, options):
    def text(name, has_ids=False):
        lines = [f"{name},A,{n}" + f",{UUID(int=n)}" * has_ids for n in (1, 2, 3)]
        return "\n".join([header + ",id" * has_ids, *lines, ""]).encode("cp1251")

    options = (*options, "--encoding", "cp1251")
    assert cli.load(text("7\u0410"), *options)[0] == 0
    printed = refused(cli, text("7\u0431"), *options)
    assert printed.index("a field 'id'") < printed.index("delete")
    assert cli.load(text("7\u0431", has_ids=True), *options) == (0, "3 events imported\n")


@pytest.mark.parametrize("wrong", ["koi8-r", "mac-cyrillic"])
def test_the_mark_shows_that_one_letter_was_misread(cli, wrong):
    text = "who,what\n7\u0411,A\n".encode("cp1251" if wrong == "koi8-r" else wrong)
    assert cli.load(text, *NAMED, "--encoding", wrong)[0] == 0
    assert "earlier --encoding" in refused(cli, text, *NAMED, "--encoding", "cp1251")


@pytest.mark.parametrize("window_ms", [86_400_000, 0])
def test_the_advice_for_a_misread_name_works_if_the_ids_stay_in_one_partition(tmp_path, capsys, window_ms):
    def load(count, encoding, *options, status=0):
        names = ["Иван", "Иван", "Bob", "Анна", "Иван", "Анна"][:count]
        text = "".join(f"{name},T,{UUID(int=at)},[{at}]\n" for at, name in enumerate(names, 1))
        target.file.write_bytes(f"stream,type,id,data\n{text}".encode("cp1251"))
        return target.load("--encoding", encoding, *options, status=status)

    with starting(tmp_path, capsys) as start:
        target = start(partitions=1, window_ms=window_ms)
        load(5, "cp1252")
        assert "add --new-times --undelete" in load(5, "cp1251", status=1)
        for misread in ("Èâàí", "Àííà"):
            target.db.delete(misread)
        if window_ms:
            assert "Pass --undelete" in load(5, "cp1251", status=1)
        load(5, "cp1251", "--new-times", "--undelete")
        assert load(5, "cp1251", "--undelete") == "0 events imported, 5 were there already"
        assert load(6, "cp1251") == "1 event imported, 5 were there already"
        data = [list(target.data(name).values()) for name in ("Иван", "Bob", "Анна")]
        assert data == [[[1], [2], [5]], [[3]], [[4], [6]]]


def test_undelete_does_not_copy_an_event_whose_id_another_stream_still_has(tmp_path, capsys):
    with starting(tmp_path, capsys) as start:
        target = start(partitions=1)
        for stream, status in (("s", 0), ("t", 1)):
            target.write([{"stream": stream, "type": "T", "data": 1, "id": str(UUID(int=1))}])
            printed = target.load("--undelete", status=status)
        assert ("event_id_conflict" in printed, target.state("t")) == (True, None)


def test_an_encoding_that_keeps_the_imported_names_takes_a_grown_file(cli):
    text = "who,what\nJörg,A\n"
    assert cli.load(text.encode("cp1252"), *NAMED, "--encoding", "latin-1")[0] == 0
    text += "Jörg,A\nJärg,A\nŒuvre,A\n"
    assert cli.load(text.encode("cp1252"), *NAMED, "--encoding", "cp1252")[0] == 0
    assert [stream for stream, _ in stored(cli)] == ["Järg", "Jörg", "Jörg", "Œuvre"]


def test_files_that_differ_only_in_other_scripts_are_not_confused(cli):
    assert cli.load("who,what,n\ns,T,Привет\n".encode("cp1251"), *NAMED, "--encoding", "cp1251")[0] == 0
    assert cli.load("who,what,n\ns,T,Заказ\n".encode(), *NAMED)[0] == 0


def test_options_that_have_passed_the_check_take_a_grown_file(cli):
    options = read_as(DAY_FIRST, "--new-times")
    assert cli.load(rows("01.01.2023"), *options)[0] == 0
    assert cli.load(rows("01.01.2024"), *options)[0] == 0
    for text in (rows("01.01.2024"), rows("01.01.2024", "02.01.2024")):
        assert cli.load(text, *options, "--encoding", "windows-1252")[0] == 0
    assert len(cli.events()) == 3


def test_a_trial_with_the_first_row_does_not_vouch_for_the_others(cli):
    first, other = rows("02.01.2024"), rows("03.01.2024", who="other")
    assert cli.load(first + other, *read_as(MONTH_FIRST, "--new-times"))[0] == 0
    remove(cli, "delete")
    assert cli.load(first, *read_as(DAY_FIRST, "--new-times"))[0] == 0
    assert "'other'" in refused(cli, first + other, *read_as(DAY_FIRST, "--new-times"))


@pytest.mark.parametrize("order", [1, -1], ids=["to own ids", "from own ids"])
def test_options_that_decide_whether_a_row_has_its_own_id_are_checked(cli, order):
    text = b"".join(rows(f"2024-01-0{n}", id=str(UUID(int=n)), data=n) for n in (1, 2, 3))
    one, other = [NAMED, (*NAMED, "--time", "at", "--new-times")][::order]
    assert cli.load(text, *one)[0] == 0
    remove(cli, "truncate", 2)
    assert "earlier options" in refused(cli, text, *other)


def test_a_trial_in_another_stream_does_not_vouch_for_the_first(cli):
    def into(stream, time_format):
        return "--stream-name", stream, *read_as(time_format, "--new-times")[2:]

    text = lines({"what": "T", "at": "02.01.2024", "data": {}})
    assert cli.load(text, *into("s", MONTH_FIRST))[0] == 0
    assert cli.load(text, *into("trial", DAY_FIRST))[0] == 0
    assert "earlier options" in refused(cli, text, *into("s", DAY_FIRST))


def test_the_advice_replaces_rows_that_keep_their_ids(cli):
    text = rows("01.01.2024", "02.01.2024")
    assert cli.load(text, *read_as(MONTH_FIRST))[0] == 0
    assert "--new-times --undelete" in refused(cli, text, *read_as(DAY_FIRST))
    remove(cli, "delete")
    assert cli.load(text, *read_as(DAY_FIRST, "--new-times", "--undelete"))[0] == 0
    assert len(cli.events()) == 2


@pytest.mark.parametrize("is_held", [True, False], ids=["after a row", "before the first"])
def test_a_pipe_with_other_options_must_be_checked_to_its_end(cli, monkeypatch, is_held):
    text = rows("01.01.2024" if is_held else "03.01.2024", "02.01.2024")
    assert cli.load(text, *read_as(DAY_FIRST, "--new-times"))[0] == 0
    monkeypatch.setattr(piped, "HELD_BYTES_MAX", 1)
    if not is_held:
        monkeypatch.setattr(piped.HeldPipe, "fill", lambda _, **holds: asyncio.sleep(0))
    status, printed = cli.pipe(text.splitlines(True)[0], *read_as(MONTH_FIRST, "--new-times"))
    assert (status, "from a file" in printed, len(cli.events())) == (1, True, 2)


def test_an_import_that_stores_nothing_leaves_the_partitions_undated(tmp_path, capsys):
    with starting(tmp_path, capsys) as start:
        target = start(ada=[grant("read", "consume")])
        target.file.write_bytes(b"".join(rows("2024-01-01", who=f"s{n}") for n in range(40)))
        superuser, target.user = target.user, "ada"
        target.load(*NAMED, "--time", "at", "--new-times", status=1)
        target.user = superuser
        assert target.load(*NAMED, "--time", "at") == "40 events imported"


def test_spaces_that_only_one_option_removes_hide_no_row(cli):
    text = b"who,what,state\ns, T, U\n"
    assert cli.load(text, *NAMED)[0] == 0
    assert "earlier options" in refused(cli, text, "--stream", "who", "--type", "state")


def test_a_column_that_only_one_option_keeps_hides_no_row(cli):
    text = b",who,what\n2019,s,A\n2020,s,B\n"
    assert cli.load(text, *NAMED)[0] == 0
    assert "earlier options" in refused(cli, text, "--stream", "who", "--type", "Unnamed: 0")


def test_base64_hides_no_row(cli):
    text = rows("2024-153", data="YQ==", encoding="base64")
    assert cli.load(text, *read_as("%Y-%j", "--new-times"))[0] == 0
    assert "earlier options" in refused(cli, text, *NAMED)


@pytest.mark.parametrize(
    ("time", "time_format"),
    [("2024-153", "%Y-%j"), ("01.06.24 9:30 +0200", "%d.%m.%y %H:%M %z"), ("01.06.2024", DAY_FIRST)],
)
def test_an_import_that_left_no_mark_is_recognized_by_its_kept_times(cli, monkeypatch, time, time_format):
    with monkeypatch.context() as as_in_0_4:
        as_in_0_4.setattr(InputMark, "note", lambda *_: False)
        assert cli.load(rows(time), *read_as(time_format))[0] == 0
    assert "earlier options" in refused(cli, rows(time), *NAMED)
    assert cli.load(rows(time, time), *read_as(time_format))[0] == 0


@pytest.mark.parametrize(("time", "time_format"), [("01.06.2024", DAY_FIRST), ("Jun 1 2024", "%b %d %Y")])
def test_an_import_that_left_no_mark_is_recognized_by_a_usual_format(cli, monkeypatch, time, time_format):
    monkeypatch.setattr(InputMark, "note", lambda *_: False)
    assert cli.load(rows(time), *read_as(time_format, "--new-times"))[0] == 0
    for options in (NAMED, (*NAMED, "--time", "at", "--new-times")):
        assert "earlier options" in refused(cli, rows(time), *options)


def test_whole_rows_with_times_need_no_mark(cli, monkeypatch):
    monkeypatch.setattr(InputMark, "note", lambda *_: False)
    text = rows("01.01.2024", "02.01.2024", note="x")
    assert cli.load(text, *read_as(DAY_FIRST, "--new-times"))[0] == 0
    assert "earlier options" in refused(cli, text, *read_as(MONTH_FIRST, "--new-times"))


def test_a_user_without_marks_is_warned_of_a_format(tmp_path, capsys):
    with starting(tmp_path, capsys) as start:
        target = start(ada=[grant("read", "append")])
        target.user = "ada"
        target.file.write_bytes(rows("x"))
        assert target.load(*NAMED) == "1 event imported"
        target.file.write_bytes(rows("2024-153"))
        assert "cannot record the options" in target.load(*read_as("%Y-%j", "--new-times"))
        assert len(target.data("s")) == 2


def test_a_user_who_cannot_read_must_repeat_the_options(tmp_path, capsys):
    with starting(tmp_path, capsys) as start:
        target = start(ada=[grant("append", "consume")])
        target.user = "ada"
        target.file.write_bytes(rows("2024-153"))
        target.load(*read_as("%Y-%j", "--new-times"))
        assert "earlier options" in target.load(*NAMED, status=1)
        target.load(*read_as("%Y-%j", "--new-times"))
        assert len(target.data("s")) == 1
