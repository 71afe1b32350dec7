"""`allsource import` of CSV files."""

import csv
import itertools
import json

import pytest

from allsource.cli.transfer.inputs.csv_rows import Columns, as_json
from allsource.client import InvalidRequest
from tests.support.imports import cli

__all__ = ["cli"]

ROWS = [
    {"order": "007", "event": "Paid", "note": 'a "b", c; d', "total": "1,50"},
    {"order": "8", "event": "Sent", "note": "Zoë\nb", "total": ""},
]
PLAIN = 'order,event,note,total\n007,Paid,"a ""b"", c; d","1,50"\n8,Sent,"Zoë\nb",\n'
SAVED = {
    "plain": PLAIN,
    "byte order mark": "\ufeff" + PLAIN,
    "two marks and an empty line": "\ufeff\ufeff\n" + PLAIN,
    "no last line break": PLAIN.rstrip("\n"),
    "windows": PLAIN.replace("\n0", "\r\n0").replace("\n8", "\r\n8"),
    "classic mac": PLAIN.replace("\n0", "\r0").replace("\n8", "\r8"),
    "semicolons": 'sep=;\norder;event;note;total\n007;Paid;"a ""b"", c; d";1,50\n8;Sent;"Zoë\nb";\n',
    "tabs": 'order\tevent\tnote\ttotal\n007\tPaid\t"a ""b"", c; d"\t1,50\n8\tSent\t"Zoë\nb"\t\n',
    "title": "Orders, March,,\n,,,\n" + PLAIN + ",,,\n\n",
    "empty columns": ',order,event,note,total,\n,007,Paid,"a ""b"", c; d","1,50",\n,8,Sent,"Zoë\nb",,\n',
    "spaces": 'order, event, note, total\n007 , Paid, "a ""b"", c; d", "1,50"\n8, Sent, "Zoë\nb",\n',
    "concatenated": PLAIN.replace("\n8", "\n\ufefforder,event,note,total\n8"),
}
OPTIONS = ("--stream", "order", "--type", "event")


def converted(blocks, wanted=("order", "event")):
    return as_json(iter(blocks), Columns(wanted, wanted), 1000, lambda _: None)


@pytest.mark.parametrize("size", [1, 7, 1000])
@pytest.mark.parametrize("form", SAVED)
def test_every_saved_form_gives_the_same_rows(form, size):
    text = SAVED[form].encode()
    lines = b"".join(converted(text[at : at + size] for at in range(0, len(text), size))).splitlines()
    assert [json.loads(line) for line in lines if line] == ROWS
    assert len(lines) == len(text.splitlines())


def test_a_row_is_passed_on_before_the_next_one_arrives():
    def blocks():
        yield b"order,event\n1,Paid\n"
        pytest.fail("the reader waits for more input")

    assert any(b"Paid" in text for text in converted(blocks()))


def test_the_search_for_the_header_does_not_start_again_with_each_block(monkeypatch):
    readers, reader = [], csv.reader
    monkeypatch.setattr(csv, "reader", lambda *given, **named: readers.append(1) or reader(*given, **named))
    text = b"# a comment, and more\r\n" * 100 + PLAIN.encode()
    lines = b"".join(converted(text[at : at + 3] for at in range(0, len(text), 3))).splitlines()
    assert [json.loads(line) for line in lines[101:] if line] == ROWS
    assert len(readers) == 102  # the comments, the header, and the reader of all rows


@pytest.mark.parametrize("endless", [b"x" * 100, b"x\n" * 50])
def test_an_endless_row_is_rejected(endless):
    with pytest.raises(InvalidRequest, match="1,000 bytes"):
        list(converted(itertools.chain([b'order,event\n1,"'], itertools.repeat(endless))))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_a_row_becomes_the_data_and_a_repeated_import_adds_nothing(cli, encoding):
    for _ in range(2):
        assert cli.load(PLAIN.encode(encoding), *OPTIONS)[0] == 0
    assert [(one.type, one.json()) for one in cli.events("007")] == [("Paid", ROWS[0])]
    assert cli.data("8") == [ROWS[1]]


def test_a_legacy_encoding_must_be_named(cli):
    status, printed = cli.load(PLAIN.encode("cp1252"), *OPTIONS)
    assert (status, "line 3" in printed, "--encoding" in printed) == (1, True, True)
    assert cli.load(PLAIN.encode("cp1252"), *OPTIONS, "--encoding", "windows-1252")[0] == 0
    assert cli.data("007") + cli.data("8") == ROWS
    assert cli.load(b"", "--encoding", "base64")[0] == 2


def test_the_columns_of_an_event_keep_their_meaning(cli):
    text = b'stream,type,version,data,metadata,id\ns,T,1,"{""n"":\n1.50}","{""by"":""x""}",\ns,T,2,007,,\n'
    assert cli.load(text)[0] == 0
    assert [(one.data, one.metadata) for one in cli.events()] == [
        (b'{"n": 1.50}', b'{"by":"x"}'),
        (b'"007"', b""),
    ]


@pytest.mark.parametrize(
    "row", [b"s,T,1,5", b"s,T", b's,T,"cut', b's,T,"a"b', b's,T,"{""a"":"', b",,Total"]
)
def test_an_invalid_row_names_its_line_and_only_a_pipe_stores_the_rows_before_it(cli, row):
    for load, stored in ((cli.load, []), (cli.pipe, ["two\nlines"])):
        status, printed = load(b'stream,type,data\ns,T,"two\nlines"\n' + row)
        assert (status, "line 4" in printed, cli.data()) == (1, True, stored)


def test_json_after_a_line_of_text_is_not_taken_for_csv():
    text = b"connected\n" + b'{"a": 1, "b": 2}\n' * 3
    with pytest.raises(InvalidRequest, match="does not begin with a JSON object"):
        list(converted([text]))


def test_two_columns_with_one_name_are_rejected(cli):
    status, printed = cli.load(b"stream,type,data,data\ns,T,1,2\n")
    assert (status, "'data'" in printed, cli.events()) == (1, True, [])


def test_text_above_the_header_is_reported(cli):
    status, printed = cli.load(SAVED["title"].encode(), *OPTIONS)
    assert (status, "line 3" in printed) == (0, True)


def test_unknown_columns_are_listed(cli):
    status, printed = cli.load(b"Report;;\nOrder ID;Event;Date\n7;Paid;2021-03-04\n")
    assert (status, "'Order ID'" in printed, "2021-03-04" in printed) == (1, True, True)


def test_an_ambiguous_date_needs_its_format(cli):
    text, options = b"order,event,day\ns,Late,05/03/2021\ns,Early,04/03/2021\n", (*OPTIONS, "--time", "day")
    status, printed = cli.load(text, *options)
    assert (status, "--time-format" in printed) == (1, True)
    assert cli.load(text, *options, "--time-format", "%Y")[0] == 1
    assert cli.load(text, *options, "--time-format", "%d/%m/%Y", "--sort")[0] == 0
    assert [(one.type, f"{one.timestamp:%F}") for one in cli.events()] == [
        ("Early", "2021-03-04"),
        ("Late", "2021-03-05"),
    ]


@pytest.mark.parametrize("header", ["Stream,Type,Data", "STREAM,TYPE,DATA"])
def test_the_columns_of_an_event_can_have_another_letter_case(cli, header):
    for first in (header, header.lower()):
        assert cli.load(f"{first}\ns,T,[1]\n".encode())[0] == 0
    assert cli.data() == [[1]]


def test_an_option_names_a_column_in_another_letter_case(cli):
    text = b"No,Order,Event,At\n1, s ,T,2021-03-04\n"
    for spell in (str.lower, str.title):
        named = zip(("--id", "--stream", "--type", "--time"), ("no", "order", "event", "at"), strict=True)
        assert cli.load(text, *(f"{option}={spell(name)}" for option, name in named))[0] == 0
    assert cli.data() == [{"No": "1", "Order": "s", "Event": "T", "At": "2021-03-04"}]


@pytest.mark.parametrize("times", [(), ("--time", "at")])
@pytest.mark.parametrize("row", ["Total,,,3", ",,,EUR", "-,-,-,EUR", "Total,3"])
def test_a_row_of_totals_or_units_is_named_as_the_cause(cli, row, times):
    status, printed = cli.load(f"order,event,at,sum\ns,T,2021-03-04,3\n{row}\n".encode(), *OPTIONS, *times)
    assert (status, "line 3" in printed, "totals, units" in printed, cli.events()) == (1, True, True, [])


def test_a_table_that_pandas_has_saved_twice_keeps_its_first_index(cli):
    assert cli.load(b",Unnamed: 0,order,event\n0,5,s,T\n", *OPTIONS)[0] == 0
    assert cli.data() == [{"Unnamed: 0": "5", "order": "s", "event": "T"}]


LATER_TABLE = "no,order,event,sum\n3,s,T,5\n"


@pytest.mark.parametrize("load", ["load", "pipe"])
@pytest.mark.parametrize(
    "above",
    [
        "no,order_no,event,sum\n1,s,T,5\n",
        "no,Order,Event,sum\n1,s,T,5\n",
        "no, order_no, event\n1, s, T\n",
        "Nr;Auftrag;Art\n1;s;T\n",
        "1,s,T,\n",
        "gate,kind\ns,T\n",
        "gate, kind, person\ns, T, Ann\n",
        "channel,kind\n#news,T\n",
        'gate,note,kind\ns,"a\nb",T\n',
    ],
    ids=["renamed", "letter case", "padded", "translated", "no header", "two", "spaces", "#", "break"],
)
def test_rows_above_the_header_are_not_dropped(cli, load, above):
    status, printed = getattr(cli, load)(f"Orders\n{above}{LATER_TABLE}".encode(), *OPTIONS)
    assert (status, "line 2" in printed, cli.events()) == (1, True, []), printed


@pytest.mark.parametrize(
    "above",
    [
        "Orders, Monday, March 4, 2024\nBy Ann\n",
        "Orders,,,\nPeriod,March,,\n,,,\n",
        "# Monday, March 4\n# columns: no, order, event, sum\n#\n",
        "Order:;all\nPeriod:;March\n",
        "Report|March|EUR\n",
    ],
)
def test_lines_that_cannot_be_a_table_are_skipped_above_the_header(above):
    assert rows_of(above + LATER_TABLE) == rows_of(LATER_TABLE)


def rows_of(text):
    return [json.loads(line) for line in b"".join(converted([text.encode()])).splitlines() if line]


def test_a_comment_is_the_header_if_no_other_follows():
    assert rows_of("# no,order,event\n1,s,T\n") == [{"# no": "1", "order": "s", "event": "T"}]


@pytest.mark.parametrize("title", ["Period,{},", "Period:,{},", "# export of {},a,b"])
def test_the_title_of_a_joined_file_is_no_event(title):
    files = [f"{title.format(month)}\norder,event,who\ns,T,Ann\n" for month in ("March", "April")]
    with pytest.raises(InvalidRequest):
        rows_of("".join(files))


def test_one_setting_above_three_columns_is_skipped():
    assert len(rows_of("Period,March,\norder,event,who\ns,T,Ann\n")) == 1


@pytest.mark.parametrize("load", ["load", "pipe"])
@pytest.mark.parametrize(
    "above", ["Report,Orders,,\nPeriod,March,,\n,,,\n", "Account;DE12;EUR\nBalance;1,50;EUR\n\n"]
)
def test_the_advised_header_line_skips_lines_that_could_be_rows(cli, load, above):
    run, text = getattr(cli, load), (above + LATER_TABLE).encode()
    status, printed = run(text, *OPTIONS)
    assert (status, "--header-line 4" in printed) == (1, True)
    for wrong in (3, 5, 9):
        assert (run(text, *OPTIONS, "--header-line", wrong)[0], cli.events()) == (1, [])
    assert run(text, *OPTIONS, "--header-line", 4) == (0, "1 event imported\n")
    assert run(LATER_TABLE.encode(), *OPTIONS) == (0, "0 events imported, 1 was there already\n")


@pytest.mark.parametrize(
    "header",
    [
        "no,order_no,event,sum",
        "no,order,kind,sum",
        "no,a,b,sum,order,c",
        "no,Order ID,Kind,sum",
        "sum,Order ID,Kind,no",
        "Number,Order ID,Kind,Sum",
    ],
)
def test_a_later_header_with_a_renamed_column_is_no_event(cli, header):
    status, printed = cli.load(f"{LATER_TABLE}{header}\n4,s,T,5\n".encode(), *OPTIONS)
    assert (status, "line 3" in printed, cli.events()) == (1, True, []), printed


def test_the_advised_header_line_stores_a_row_that_could_be_a_header(cli):
    text = b"order,event,red,green,blue\ns,T,red,green,blue\n"
    assert "--header-line 1" in cli.load(text, *OPTIONS)[1]
    assert cli.load(text + b"order,kind,red,green,blue\n", *OPTIONS, "--header-line", 1)[0] == 1
    assert cli.load(text, *OPTIONS, "--header-line", 1) == (0, "1 event imported\n")


@pytest.mark.parametrize("row", ["s,T,red,", "s,T,red,-1", "7,T,red,green", "s,T,green,x", "s,T,red,{}"])
def test_a_row_with_the_name_of_a_column_can_show_that_it_is_no_header(row):
    assert len(rows_of(f"order,event,red,green\n{row}\n")) == 1


@pytest.mark.parametrize("later", ["No,Order,Event,Sum\n4,s,U,6\n", "event,sum,order,no\nU,6,s,4\n"])
def test_a_later_header_can_have_another_order_or_letter_case(cli, later):
    text = LATER_TABLE + later + LATER_TABLE.replace("3", "5")
    assert cli.load(text.encode(), *OPTIONS, "--id", "no") == (0, "3 events imported\n")
    assert cli.data()[1] == {"no": "4", "order": "s", "event": "U", "sum": "6"}
    assert [data["no"] for data in cli.data()] == ["3", "4", "5"]
    status, printed = cli.load(f"{LATER_TABLE}{later}U,7\n".encode(), *OPTIONS, "--id", "no")
    assert (status, "line 5" in printed) == (1, True)


def test_a_row_that_repeats_the_names_of_its_ticked_columns_is_no_header(cli):
    text = b"no,order,event,red,green,blue,black\n1,s,T,red,green,blue,black\n"
    assert cli.load(text, *OPTIONS) == (0, "1 event imported\n")
