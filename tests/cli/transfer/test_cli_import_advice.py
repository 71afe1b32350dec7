"""What `import` tells its user: the fields of an input, and the progress."""

import re
import shlex

import pytest

from allsource.cli.transfer import progress
from allsource.cli.transfer.importer import checked_rows
from allsource.cli.transfer.inputs.id_field import field_id
from allsource.cli.transfer.inputs.reading import Reading
from allsource.storage.model.errors import InvalidRequest
from tests.support.imports import NAMED, cli, event, lines, refused

__all__ = ["cli"]

BY_NUMBER = (*NAMED, "--id", "no")


def table(*numbers, streams="st"):
    rows = (f"{number},{stream},T\n" for number in numbers for stream in streams)
    return f"no,who,what\n{''.join(rows)}".encode()


def listed(printed):
    """By field, the number of distinct values and the samples that a message lists."""
    rows = re.findall(r"^  (\S.*?) +(\d+)  (.*)$", printed, re.M)
    return {shlex.split(name)[0]: (int(count), samples) for name, count, samples in rows}


@pytest.mark.parametrize("run", ["load", "pipe"])
@pytest.mark.parametrize("options", [(), ("--sort",), ("--stream", "misspelt")], ids=str)
def test_a_first_attempt_lists_the_fields_for_the_second(cli, run, options):
    text = b"No,Buyer's ID,Kind\n1,s,T\n2,t,T\n3,s,T\n4,s,T\n"
    status, printed = getattr(cli, run)(text, *options)
    assert status == 1
    assert listed(printed) == {
        "No": (4, '"1", "2", "3"'),
        "Buyer's ID": (2, '"s", "t"'),
        "Kind": (1, '"T"'),
    }
    number, buyer, kind = listed(printed)
    assert cli.load(text, "--id", number, "--stream", buyer, "--type", kind) == (0, "4 events imported\n")


def test_nested_fields_are_listed_by_their_paths(cli):
    text = lines(*({"type": "entry", "body": {"event": {"id": n, "subject": "s"}}} for n in (1, 2)))
    counts = {path: count for path, (count, _) in listed(refused(cli, text)).items()}
    assert counts == {"type": 1, "body.event.id": 2, "body.event.subject": 1}


def test_an_array_of_events_is_listed_and_then_its_fields(cli):
    text = lines({"page": 1, "result": {"items": [{"order": "s", "n": n} for n in range(5)]}})
    printed = refused(cli, text)
    assert (list(listed(printed)), "--events" in printed) == (["result.items", "page"], True)
    assert listed(refused(cli, text, "--events", "result.items"))["n"] == (5, "0, 1, 2")


def test_a_number_is_a_type_with_the_same_id_as_in_a_table(cli):
    text = lines(*({"no": 1, "who": "s", "what": what} for what in (12, -1, 2.5)))
    assert "what" in listed(refused(cli, text, "--type", "what"))
    assert cli.load(text, *BY_NUMBER)[0] == 0
    assert cli.load(b"no,who,what\n1,s,12\n", *BY_NUMBER, "--skip-edited")[0] == 0
    assert [each.type for each in cli.events()] == ["12", "-1", "2.5"]


def test_nesting_is_limited_in_a_skipped_key():
    with pytest.raises(InvalidRequest, match="nested too deeply"):
        list(Reading(under="events").splitter(1 << 24).feed(b'{"a":' + b"[" * (1 << 20)))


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
    def counted(stream, type_, field, value):
        parsed.append(value)
        return field_id(stream, type_, field, value)

    parsed = []
    monkeypatch.setattr("allsource.cli.transfer.inputs.events.field_id", counted)
    monkeypatch.setattr(checked_rows, "BATCH_BYTES", 500)
    if not has_space:
        monkeypatch.setattr(checked_rows.tempfile, "TemporaryFile", lambda: open("/dev/full", "wb"))  # noqa: SIM115
    assert cli.load(table(*range(50)), *BY_NUMBER) == (0, "100 events imported\n")
    assert [int(data["no"]) for data in cli.data()] == list(range(50))
    assert len(parsed) == (100 if has_space else 200)
