"""Times as people type them."""

from datetime import UTC, datetime

import pytest

from allsource.storage.model.times import read_time, rfc3339


@pytest.mark.parametrize(
    "text",
    [
        "2031-05-04T09:30:00Z",
        "2031-05-04t09:30:00z",
        "2031-05-04T09:30:00",
        "2031-05-04 09:30",
        " 2031-05-04 9:30\n",
        "2031-05-04 09:30:00 UTC",
        "2031-05-04 11:30:00+02",
        "2031-05-04 11:30:00 +0200",
        "2031-05-04T11:30:00 02:00",
        "2031-05-04T04:00:00,000-05:30",
        "20310504T093000Z",
    ],
)
def test_spellings_of_one_time(text):
    assert read_time(text) == datetime(2031, 5, 4, 9, 30, tzinfo=UTC)


def test_a_date_is_its_midnight():
    assert read_time("2031-05-04") == datetime(2031, 5, 4, tzinfo=UTC)
    assert read_time("2031-05-04+02:00") == datetime(2031, 5, 3, 22, tzinfo=UTC)


def test_a_printed_time_is_read_back():
    assert read_time(rfc3339(1_000_001)) == datetime(1970, 1, 1, 0, 0, 1, 1, tzinfo=UTC)


@pytest.mark.parametrize(
    "text",
    ["", "04/05/2031", "2031-02-30", "20310504", "1701011512345", "2031-05-04 09:30 CET", "2031-05-04 14"],
)
def test_ambiguous_and_invalid_times_are_rejected(text):
    with pytest.raises(ValueError):
        read_time(text)
