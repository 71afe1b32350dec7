"""`import` rejects a time instead of storing another one than was meant."""

import json
import re
from contextlib import suppress

import pytest

from allsource import InvalidRequest
from allsource.cli.transfer.inputs.times import check_format, time_at, time_in
from allsource.storage.model.times import rfc3339


def read(text, time_format):
    check_format(time_format or "")
    return rfc3339(time_in({"at": time_at({"timestamp": json.dumps(text).encode()}, time_format)}, "at"))


@pytest.mark.parametrize(
    ("text", "time_format"),
    [
        ("2023-05-06 07:08 PM", "%Y-%m-%d %H:%M %p"),
        ("2023-05-06 12:08am", "%Y-%m-%d %H:%M%p"),
        ("2023-05-06 07:08 p.m.", "%Y-%m-%d %I:%M p.m."),
        ("2023-05-06 12:08", "%Y-%m-%d %I:%M"),
        ("2023-05-06", "%Y-%M-%d"),
        ("2023-05", "%Y-%M"),
        ("6 May 2023 07:08", "%d %b %Y %H:%m"),
        ("2023 18", "%Y %W"),
        ("2023-05-06 07:08+02:00", "%Y-%m-%d %H:%M+02:00"),
        ("638189536800000000", None),
        ("133278304800000000", None),
        ("2.02305E+11", None),
        ("1.683357E+12", None),
        ("20230506 11500", "%Y%m%d %H%M%S"),
        ("20230506 45", "%Y%m%d %H%M"),
        ("2052023", "%d%m%Y"),
        ("2023111", "%Y%m%d"),
        ("2023-05-06 07-08", None),
        ("2023-05-06 07.08Z", None),
        ("2023-05-06 00:00:00 2230", None),
        ("2023-05-06 1430-1545", None),
        ("2023-05-06 07:08 PT", "%Y-%m-%d %H:%M PT"),
    ],
)
def test_a_time_that_would_be_misread_is_rejected(text, time_format):
    with pytest.raises(InvalidRequest):
        read(text, time_format)


@pytest.mark.parametrize(
    ("text", "time_format", "expected"),
    [
        ("2023-05-06 07:08 PM", "%Y-%m-%d %I:%M %p", "2023-05-06T19:08"),
        ("2023-05-06 12:08 am", "%Y-%m-%d %I:%M %p", "2023-05-06T00:08"),
        ("2023-05-06 19:08 PM", "%Y-%m-%d %H:%M %p", "2023-05-06T19:08"),
        ("19:08 am 6.5.2023", "%H:%M am %d.%m.%Y", "2023-05-06T19:08"),
        ("2023-05-06 07:08+00:00", "%Y-%m-%d %H:%M+00:00", "2023-05-06T07:08"),
        ("1683356880000000000", None, "2023-05-06T07:08"),
        ("6052023 708", "%d%m%Y %H%M", "2023-05-06T07:08"),
        ("20230506011500123", "%Y%m%d%H%M%S%f", "2023-05-06T01:15"),
        ("2023-05-06 07-08", "%Y-%m-%d %H-%M", "2023-05-06T07:08"),
        ("2023-05-06T07-05:00", None, "2023-05-06T12:00"),
        ("20230506T070800.5Z", None, "2023-05-06T07:08"),
        ("1.6833312e+09", None, "2023-05-06T00:00"),
        ("1.683356881e+09", None, "2023-05-06T07:08"),
        ("1.68335688E9", None, "2023-05-06T07:08"),
        ("638189536800000000.0", None, "1990-03-23"),
    ],
)
def test_similar_times_are_read(text, time_format, expected):
    assert read(text, time_format).startswith(expected)


@pytest.mark.parametrize("midnight", ["T00:00:00.000", " 00:00:00,0", " 00:00"])
@pytest.mark.parametrize(("clock", "clock_format"), [("0900", "%H%M"), ("09", "%H"), ("09:00", "%H:%M")])
def test_a_clock_is_not_the_offset_of_its_date(midnight, clock, clock_format):
    named = {"date": f'"2023-05-06{midnight}"'.encode(), "timestamp": f'"{clock}"'.encode()}
    with pytest.raises(InvalidRequest):
        time_in({"at": time_at(named, None)}, "at")
    assert time_at(named, f"%Y-%m-%d{midnight} {clock_format}") == b'"2023-05-06T09:00:00+00:00"'


@pytest.mark.parametrize("text", ["202305060708", "20230506070800", "2023-05-06 07-08"])
def test_an_advised_format_reads_the_time(text):
    with pytest.raises(InvalidRequest) as refusal:
        read(text, None)
    times = set()
    for time_format in re.findall("'(%.*?)'", refusal.value.message):
        with suppress(InvalidRequest):
            times.add(read(text, time_format)[:16])
    assert times == {"2023-05-06T07:08"}
