"""`allsource import` of arrays under a key, indexed tables and split times."""

import gzip
import json

import pytest

from allsource.cli.transfer.importer import importing
from allsource.cli.transfer.inputs import beside
from allsource.cli.transfer.inputs.reading import Reading
from allsource.client import InvalidRequest
from tests.support.imports import cli, event, lines, refused

__all__ = ["cli"]

ITEMS = [event({"text": ']}"\\', "events": [1]}), event([[], {}])]
OTHERS = {"before": {"events": [0], "x": '\\"[{'}, "n": -1.5e3, "none": None}
DOCUMENTS = {
    "events": json.dumps({**OTHERS, "events": ITEMS, "after": [{}]}, indent=2),
    "a.b": " \n" + json.dumps({"a": {"b": ITEMS}}),
    "dotted.key": json.dumps({"dotted.key": ITEMS}),
    "größe": json.dumps({"größe": ITEMS}),
    "pages": lines({"pages": ITEMS[:1]}, {"pages": None}, {"pages": []}, {"pages": ITEMS[1:]}).decode(),
    "runs.history": json.dumps([{"runs": [{"history": [item]} for item in ITEMS]}, {"runs": []}], indent=1),
}


@pytest.mark.parametrize("size", [1, 2, 7, 1000])
@pytest.mark.parametrize("path", DOCUMENTS)
def test_the_items_under_a_key_are_the_records(path, size):
    text, splitter = DOCUMENTS[path].encode(), Reading(under=path).splitter(1000)
    blocks = [text[at : at + size] for at in range(0, len(text) + size, size)]
    records = [record for block in blocks for record in splitter.feed(block, last=not block)]
    assert [json.loads(record.text) for record in records] == ITEMS
    assert splitter.line == text.count(b"\n") + 1


def test_every_cut_of_a_document_is_rejected():
    text = DOCUMENTS["events"].encode()
    for end in range(1, len(text)):
        with pytest.raises(InvalidRequest):
            list(Reading(under="events").splitter(1000).feed(text[:end], last=True))


def test_a_document_can_be_larger_than_a_record():
    splitter = Reading(under="events").splitter(100)
    assert not list(splitter.feed(b'{"events": ['))
    for _ in range(100):
        assert [record.text for record in splitter.feed(b'{"a": 1},')] == [b'{"a": 1}']


@pytest.mark.parametrize("size", [7, 100_000])
def test_another_key_can_be_larger_than_a_record(size):
    text = lines({"included": {"users": [{"name": "x" * 50}] * 50}, "events": [event(1)], "n": [1] * 99})
    splitter = Reading(under="events").splitter(100)
    blocks = [text[at : at + size] for at in range(0, len(text) + size, size)]
    records = [record for block in blocks for record in splitter.feed(block, last=not block)]
    assert [json.loads(record.text) for record in records] == [event(1)]


VISITS = [{"article": 1, "type": "Viewed"}, {"article": 2, "type": "Bought"}]
BY_SESSION = ("--events", "events", "--stream", "session")


@pytest.mark.parametrize("load", ["load", "pipe"])
@pytest.mark.parametrize("is_array", [False, True])
def test_a_field_before_or_after_the_array_serves_each_of_its_events(cli, load, is_array):
    documents = [{"session": 1, "events": VISITS}, {"events": VISITS, "session": 2}, {"events": []}]
    text = json.dumps(documents, indent=1).encode() if is_array else lines(*documents)
    assert getattr(cli, load)(text, *BY_SESSION) == (0, "4 events imported\n")
    for session in (1, 2):
        assert cli.data(str(session)) == [visit | {"session": session} for visit in VISITS]
    assert cli.load(text, *BY_SESSION) == (0, "0 events imported, 4 were there already\n")


def test_an_event_gets_no_field_of_another_document_and_no_shared_id(cli):
    text = lines({"session": "s", "no": 1, "events": VISITS}, {"events": VISITS})
    assert "line 2" in refused(cli, text, *BY_SESSION)
    assert "--id is missing" in refused(cli, text, *BY_SESSION, "--id", "no")


def test_a_field_beside_the_array_that_no_option_names_is_not_the_type(cli):
    text = lines({"type": "page", "session": "s", "events": [{"kind": "Viewed"}]})
    assert "kind" in refused(cli, text, *BY_SESSION)


@pytest.mark.parametrize(
    ("path", "streams"),
    [("id", ["own", "run", "page"]), ("runs.id", ["run", "run"]), ("User.id", ["ann"] * 3)],
)
def test_the_nearest_field_serves_an_event(cli, path, streams):
    runs = [{"events": [{"id": "own"}, {}], "id": "run"}, {"events": [{"n": 1}]}][: len(streams) - 1]
    text = lines({"id": "page", "runs": runs, "User": {"id": "ann"}, "type": "T"})
    assert cli.load(text, "--events", "runs.events", "--stream", path, "--type=type")[0] == 0
    assert [each.stream for name in dict.fromkeys(streams) for each in cli.events(name)] == streams


def test_a_time_and_a_schema_version_can_be_beside_the_array(cli):
    text = lines(*({"session": "s", "events": VISITS, "at": f"2024-03-0{n}", "v": n} for n in (3, 2)))
    assert cli.load(text, *BY_SESSION, "--time", "at", "--sort", "--schema-version", "v")[0] == 0
    found = [(each.timestamp.day, json.loads(each.metadata)["schema_version"]) for each in cli.events()]
    assert found == [(2, 2), (2, 2), (3, 3), (3, 3)]


def test_plain_events_need_no_option_for_the_stream_beside_them(cli):
    text = lines({"stream": "s", "events": [{"type": "T", "data": 1}, event(2, "t")]})
    assert (cli.load(text, "--events", "events")[0], cli.data(), cli.data("t")) == (0, [1], [2])


def test_events_wait_for_a_field_in_bounded_memory(cli, monkeypatch):
    monkeypatch.setattr(beside, "WAITING_BYTES_MAX", 1)
    options = "--events", "page.events", "--stream", "session"
    late = lines({"session": "t", "page": {"events": VISITS, "session": "s"}})
    assert "move it before" in refused(cli, late, *options)
    assert cli.load(lines({"session": "s", "page": {"events": VISITS}}), *options)[0] == 0
    assert len(cli.events()) == len(VISITS)


def test_a_repeated_grown_or_piped_document_stores_each_event_once(cli):
    def document(count):
        return json.dumps(
            {"next": count, "events": [event(n) for n in range(count)]}, indent=count
        ).encode()

    status, printed = cli.load(document(2), "--events", "events")
    assert (status, "'next'" in printed) == (0, True)
    assert cli.pipe(gzip.compress(document(3)), "--events", "events")[0] == 0
    assert cli.load(lines(*map(event, range(4))))[0] == 0
    assert cli.data() == [0, 1, 2, 3]


@pytest.mark.parametrize(
    "fault",
    ['{"other": []}', '{"events": {}}', '{"events": [1]}', '{"events": [] "a": 1}', '{"a": "b', "7"],
)
def test_a_faulty_document_names_its_line_and_stores_nothing(cli, fault):
    status, printed = cli.load(lines({"events": [event(0)]}) + fault.encode(), "--events", "events")
    assert (status, "line 2" in printed, cli.events()) == (1, True, [])


def test_an_object_with_an_array_stays_one_event_without_the_option(cli):
    row = {"order": "s", "kind": "T", "events": [event(0)]}
    assert cli.load(lines(row), "--stream", "order", "--type", "kind")[0] == 0
    assert cli.data() == [row]


@pytest.mark.parametrize("options", [(), ("--sort",)])
@pytest.mark.parametrize("limit", [200, 10_000])
def test_the_error_names_the_option_also_for_a_large_document(cli, monkeypatch, limit, options):
    monkeypatch.setattr(importing, "text_bytes_max", lambda _: limit)
    items = [{"orderId": "s", "eventType": "T", "n": n, "at": "2021-03-04"} for n in range(9)]
    text = lines({"links": {"href": "x"}, "the result": {"events": items}})
    for run in (cli.pipe, cli.load):
        status, printed = run(text, *options)
        assert (status, "--events" in printed) == (1, True)
    assert cli.load(text, "--events", "the result.events", "--stream=orderId", "--type=eventType")[0] == 0
    assert cli.data() == items


def test_events_without_a_stream_go_into_the_named_one(cli):
    text = lines({"events": [{"eventType": "T"}]})
    assert "--stream-name" in cli.load(text)[1]
    options = "--events", "events", "--type", "eventType"
    assert cli.load(text, "--stream-name", "s", *options)[0] == 0
    assert cli.data() == [{"eventType": "T"}]
    assert cli.load(text, "--stream-name", "s", "--stream", "x")[0] == 2


@pytest.mark.parametrize("index", [("", "0", "1"), ('""', '"1"', '"2"'), (",", "0,5", "1,5")])
def test_row_numbers_are_not_part_of_an_event(cli, index):
    status, printed = cli.load("{},stream,type,data\n{},s,T,a\n{},s,T,b\n".format(*index).encode())
    assert (status, "row numbers" in printed) == (0, True)
    assert cli.load(b"stream,type,data\ns,T,a\ns,T,b\ns,T,c\n")[0] == 0
    assert cli.data() == ["a", "b", "c"]


def test_another_index_is_data(cli):
    text = b",Case ID,Activity\n2021-03-04,s,T\n"
    assert cli.load(text, "--stream", "Case ID", "--type", "Activity", "--time", "Unnamed: 0")[0] == 0
    assert cli.data() == [{"Unnamed: 0": "2021-03-04", "Case ID": "s", "Activity": "T"}]
    assert cli.load(b",type\n7,T\n", "--stream", "Unnamed: 0")[0] == 0
    assert len(cli.events("7")) == 1


def test_text_among_row_numbers_is_not_dropped(cli):
    status, printed = cli.load(b",stream,type,data\n0,s,T,a\nnote,s,T,b\n")
    assert (status, "line 3" in printed, cli.events()) == (1, True, [])


@pytest.mark.parametrize("more", ["data", "note"])
@pytest.mark.parametrize(("day", "date_format"), [("2021-03-04", None), ("04.03.2021", "%d.%m.%Y")])
def test_a_date_and_a_time_in_two_columns(cli, more, day, date_format):
    text = f"stream,type,{more},Day,Clock\ns,T,b,{day},14:30\ns,T,a,{day},9:05\n".encode()
    both, date = ["--date", "Day", "--time", "Clock", "--sort"], ["--time", "Day", "--sort"]
    if date_format:
        both += ["--time-format", f"{date_format} %H:%M"]
        date += ["--time-format", date_format]
    assert "--date" in cli.load(text, "--time", "Clock")[1]
    assert cli.load(text + f"s,T,c,{day},\n".encode(), *both)[0] == 1
    assert [cli.load(text, *both)[0] for _ in range(2)] == [0, 0]
    assert cli.load(text, *date, "--new-times")[0] == 1
    assert [f"{one.timestamp:%F %R}" for one in cli.events()] == ["2021-03-04 09:05", "2021-03-04 14:30"]


def test_a_very_wide_object_gets_a_short_message(cli):
    status, printed = cli.load(lines({"orders": {f"o{n}": {"type": "T"} for n in range(20_000)}}))
    assert (status, len(printed) < 4000) == (1, True)


def split_time(day, clock):
    return f'stream,type,data,Day,Clock\ns,T,{{}},"{day}",{clock}\n'.encode()


@pytest.mark.parametrize(
    ("day", "clock", "time_format", "more"),
    [
        ("01.06.2024", "9:30", "%d.%m.%Y %H:%M", ()),
        ("2024-153", "9:30", "%Y-%j %H:%M", ()),
        ("2024-06-01", "2:30 PM", "%Y-%m-%d %I:%M %p", ("--new-times",)),
        ("Jun 1, 24", "9:30:05.25+0200", "%b %d, %y %H:%M:%S.%f%z", ("--new-times",)),
        ("06-01-2024", "930", "%m-%d-%Y %H%M", ("--new-times",)),
    ],
)
def test_the_options_for_a_formatted_time_cannot_be_dropped(cli, day, clock, time_format, more):
    text = split_time(day, clock)
    assert cli.load(text, "--date", "Day", "--time", "Clock", "--time-format", time_format, *more)[0] == 0
    date = ("--time", "Day", "--time-format", time_format.rpartition(" %")[0], "--new-times")
    if "%p" in time_format:
        date = ("--time", "Day", "--new-times")
    for options in (date, ("--type", "type")):
        status, printed = cli.load(text, *options)
        assert (status, len(cli.events())) == (1, 1), printed


def test_a_numeric_index_is_listed_as_a_field(cli):
    status, printed = cli.load(b",type,x\n1001,T,a\n1002,T,b\n")
    assert (status, "'Unnamed: 0'" in printed) == (1, True)


def test_a_date_with_a_time_of_day_needs_a_format(cli):
    text, both = (
        b"stream,type,data,Day,Clock\ns,T,a,2020-03-01 00:00:00,10:30\n",
        ["--date", "Day", "--time", "Clock"],
    )
    assert "'%Y-%m-%d 00:00:00 %H:%M'" in cli.load(text, *both)[1]
    for clock in (b"14:30 15:45", b"14:30-15:45"):
        assert "two times" in cli.load(text.replace(b" 00:00:00,10:30", b"," + clock), *both)[1]
    assert cli.load(text, *both, "--time-format", "%Y-%m-%d 00:00:00 %H:%M")[0] == 0
    assert [f"{one.timestamp:%F %R}" for one in cli.events()] == ["2020-03-01 10:30"]


@pytest.mark.parametrize("run", ["load", "pipe"])
def test_an_oversized_row_is_rejected_before_its_values_are_built(cli, monkeypatch, run):
    monkeypatch.setattr("allsource.cli.transfer.inputs.events._canonical", lambda _: pytest.fail("built"))
    status, printed = getattr(cli, run)(b'{"stream":"s","type":"T","data":[%b[]]}\n' % (b"[]," * 400_000))
    assert (status, "line 1" in printed, "at most" in printed) == (1, True, True)
