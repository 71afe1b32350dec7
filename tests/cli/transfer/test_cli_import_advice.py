"""What `import` tells its user: suggested options, the warning about overlaps, and the progress."""

from __future__ import annotations

import re

import pytest

from allsource import NewEvent
from allsource.cli.transfer import progress
from allsource.cli.transfer.importer import checked_rows
from allsource.cli.transfer.inputs.id_field import field_id
from allsource.cli.transfer.inputs.wrapped import arrays_under
from allsource.storage.model.errors import InvalidRequest
from tests.support.imports import NAMED, cli, event, joining, lines, refused, remove

__all__ = ["cli"]

BY_NUMBER = (*NAMED, "--id", "no")


def table(*numbers, streams="st"):
    rows = (f"{number},{stream},T\n" for number in numbers for stream in streams)
    return f"no,who,what\n{''.join(rows)}".encode()


@pytest.mark.parametrize("run", ["load", "pipe"])
@pytest.mark.parametrize("form", ["csv", "array"])
def test_the_suggestion_names_a_field_whose_values_are_unique(cli, run, form):
    rows = [{"stream_id": "s", "id": n // 2, "type": "T", "event_no": n, "amount": n} for n in range(4)]
    text = lines({"events": rows})
    if form == "csv":
        text = "\n".join(",".join(map(str, row)) for row in [rows[0], *map(dict.values, rows)]).encode()
        text += b"\n"
    status, printed = getattr(cli, run)(text)
    options = re.search(r", pass (--.*?)\. The fields", printed)[1].split()
    assert (status, options[-2:]) == (1, ["--id", "event_no"])
    assert cli.load(text, *options) == (0, "4 events imported\n")


def test_the_id_of_something_else_is_only_offered(cli):
    printed = refused(cli, b"stream,action,product_id,amount_paid\ns,T,1,5\ns,T,2,6\n")
    assert "pass --stream stream --type action. " in printed
    assert re.findall(r"--id (\w+)", printed) == ["product_id"]


def test_without_such_a_field_the_suggestion_only_explains_the_option(cli):
    printed = refused(cli, b"order_id,type,id,amount\ns,T,1,5\ns,T,1,6\n")
    assert ("--id" in printed, re.search("--id (id|amount)", printed)) == (True, None)
    assert "--id" not in refused(cli, b"order_id,type,id\ns,T,1\ns,T,2\n", "--id", "id")


def test_the_suggestion_keeps_the_array_that_the_user_has_named(cli):
    text = lines({"events": [{"order": "s", "type": "T", "items": [{"productId": "cup"}]}]})
    printed = refused(cli, text, "--events", "events")
    assert ("events.items" in printed, "The fields are order, type" in printed) == (False, True)


def test_a_number_is_a_type_with_the_same_id_as_in_a_table(cli):
    text = lines(*({"no": 1, "who": "s", "what": what} for what in (12, -1, 2.5)))
    assert "--type what" in refused(cli, text, "--type", "what")
    assert cli.load(text, *BY_NUMBER)[0] == 0
    assert cli.load(b"no,who,what\n1,s,12\n", *BY_NUMBER)[0] == 0
    assert [each.type for each in cli.events()] == ["12", "-1", "2.5"]


def test_an_array_inside_the_events_does_not_hide_them(cli):
    items = [{"team": "a", "details": [{"kind": "x"}]}]
    assert "--events data or --events data.details" in refused(cli, lines({"data": items}))


@pytest.mark.parametrize("first", ["sites", "events"])
@pytest.mark.parametrize("items", [[{"id": 1, "code": "Opened"}], []])
def test_the_suggestion_names_every_array_and_chooses_none(cli, first, items):
    printed = refused(cli, lines({"feed": {first: [{"name": "north"}]}, "live": {"event": items}}))
    assert re.findall(r"(--\w+) ([\w.]+)", printed) == [
        ("--events", f"feed.{first}"),
        ("--events", "live.event"),
    ]


def test_the_suggestion_omits_an_empty_array_that_is_not_named_like_events(cli):
    printed = refused(cli, lines({"events": [{"code": "Opened"}], "errors": []}))
    assert re.findall(r"--events (\w+)", printed) == ["events"]


def test_the_suggestion_finds_an_array_after_a_long_one(cli):
    text = lines({"sites": [{"name": "north"}, [[]] * 250_000], "live": [{"code": "Opened"}]})
    assert re.findall(r"--events (\w+)", refused(cli, text)) == ["sites", "live"]


def test_the_suggestion_counts_the_arrays_that_it_does_not_list(cli):
    printed = refused(cli, lines({f"day{number}": [{"code": "Opened"}] for number in range(50)}))
    assert printed.count("--events") + int(re.search(r"(\d+) more", printed)[1]) == 50


@pytest.mark.parametrize("run", ["load", "pipe"])
def test_rows_without_ids_that_join_another_input_get_a_warning(cli, run):
    assert cli.load(table(1, 2), *NAMED) == (0, "4 events imported\n")
    assert cli.load(table(1, 2, 3), *NAMED) == (0, "2 events imported, 4 were there already\n")
    status, printed = getattr(cli, run)(table(3, 4, streams="su"), *NAMED)
    assert (status, "2 rows without an id" in printed, "same --id" in printed) == (0, True, True)
    assert cli.load(table(5), *NAMED, "--new-events") == (0, "2 events imported\n")


def test_rows_with_ids_get_the_warning_only_if_none_was_known(cli):
    assert cli.load(table(1, 2), *BY_NUMBER) == (0, "4 events imported\n")
    assert cli.load(table(2, 3), *BY_NUMBER) == (0, "2 events imported, 2 were there already\n")
    assert joining(cli.load(table("3.0", "4.0"), *BY_NUMBER)) == (0, "4 events imported\n")
    remove(cli, "truncate", 2)
    assert "joined" not in cli.load(table(1, 5, streams="s"), *BY_NUMBER, "--skip-deleted")[1]


def test_the_events_of_applications_are_not_another_input(cli):
    with cli.node.blocking_client() as client:
        client.append("s", NewEvent.json("T", 1))
    assert cli.load(table(1), *NAMED) == (0, "2 events imported\n")


@pytest.mark.parametrize("second", ["aXc", "bcd", "Xabc"])
def test_new_events_is_advised_only_where_it_stores_the_whole_file(cli, second):
    assert cli.load(lines(*map(event, "abc")))[0] == 0
    text = lines(*map(event, second))
    is_advised = "--new-events" in refused(cli, text)
    assert is_advised == (second != "aXc")
    cli.load(text, "--new-events")
    assert len(cli.events()) == 3 + len(second) * is_advised


def test_nesting_is_limited_in_a_skipped_key():
    def endless():
        yield b'{"a":'
        for _ in range(100):
            yield b"[" * 65536
        pytest.fail("the text was read on")

    with pytest.raises(InvalidRequest, match="nested too deeply"):
        list(arrays_under("events", endless(), print))


@pytest.mark.parametrize("options", [(), ("--sort",)])
def test_the_progress_counts_stored_rows_and_names_the_phase(cli, monkeypatch, options):
    monkeypatch.setattr(progress, "_ELSEWHERE_S", 0)
    monkeypatch.setattr("allsource.cli.transfer.importer.batching.APPEND_EVENTS_MAX", 10)
    status, printed = cli.load(lines(*(event(n, timestamp="2024-03-01") for n in range(100))), *options)
    shown = re.findall(r"imported (\d+) events, [\d,]+/s, (\d+)%", printed)
    assert (status, shown[0], shown[-1]) == (0, ("10", "10"), ("100", "100"))
    assert all(count == share for count, share in shown)
    phases = list(dict.fromkeys(re.findall(r"^(\w+) [\d,]+ \w+, [\d,]+/s", printed, re.M)))
    assert phases == ["read"] * bool(options) + ["checked", "imported"]


@pytest.mark.parametrize("has_space", [True, False])
def test_each_row_of_a_file_is_parsed_once_if_there_is_temporary_space(cli, monkeypatch, has_space):
    def counted(stream, type_, row, field):
        parsed.append(row)
        return field_id(stream, type_, row, field)

    parsed = []
    monkeypatch.setattr("allsource.cli.transfer.inputs.events.field_id", counted)
    monkeypatch.setattr(checked_rows, "BATCH_BYTES", 500)
    if not has_space:
        monkeypatch.setattr(checked_rows.tempfile, "TemporaryFile", lambda: open("/dev/full", "wb"))  # noqa: SIM115
    assert cli.load(table(*range(50)), *BY_NUMBER) == (0, "100 events imported\n")
    assert [int(data["no"]) for data in cli.data()] == list(range(50))
    assert len(parsed) == (100 if has_space else 200)
