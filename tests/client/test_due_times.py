"""Cron expressions, daylight saving time, and the ids of a schedule's events."""

import zoneinfo
from datetime import datetime
from uuid import UUID, uuid4

import pytest

from allsource import BlockingClient, Client, InvalidRequest
from allsource.client.due_times import DueTimes, due_of, id_of

DAY_S = 86_400


def at(text):
    return int(datetime.fromisoformat(text).timestamp())


def between(times, start_s, end_s):
    while (start_s := times.after(start_s)) <= end_s:
        yield start_s


@pytest.mark.parametrize("zone", ["Europe/Berlin", "America/Santiago", "Australia/Lord_Howe"])
@pytest.mark.parametrize("cron", ["15 2 * * *", "0 0 * * *", "30 23 * * *", "20 15 2 * * *"])
def test_a_daily_time_is_due_once_on_each_day(zone, cron):
    times, start = DueTimes(cron, zone), at("2025-01-01T12:00Z")
    days = [times.local(due).date() for due in between(times, start, start + 365 * DAY_S)]
    assert len(days) == len(set(days)) == 365


@pytest.mark.parametrize("day", ["2025-03-30", "2025-10-26"])
@pytest.mark.parametrize(("cron", "count"), [("30 2 * * *", 2), ("*/30 * * * *", 96)])
def test_the_due_times_do_not_depend_on_the_time_of_asking(day, cron, count):
    times, midnight = DueTimes(cron, "Europe/Berlin"), at(f"{day}T00:00Z")
    start = midnight - DAY_S
    dues = list(between(times, start, midnight + 2 * DAY_S))
    assert sum(due <= midnight + DAY_S for due in dues) == count
    for now in range(midnight, midnight + 3 * 3600, 600):
        assert times.after(now) == min(due for due in dues if due > now)
        assert times.newest(start, now) == max(due for due in dues if due <= now)


@pytest.mark.parametrize(
    ("cron", "due"),
    [
        ("@hourly", "2025-01-15T11"),
        ("@daily", "2025-01-16T00"),
        (" @Midnight\n", "2025-01-16T00"),
        ("@weekly", "2025-01-19T00"),
        ("@monthly", "2025-02-01T00"),
        ("@yearly", "2026-01-01T00"),
        ("@annually", "2026-01-01T00"),
    ],
)
def test_the_shorthands_of_cron_apply_in_the_zone(cron, due):
    assert DueTimes(cron, "Europe/Berlin").after(at("2025-01-15T10:20+01:00")) == at(f"{due}:00+01:00")


def test_a_system_needs_no_time_zone_database():
    zoneinfo.reset_tzpath([])
    try:
        assert DueTimes("0 0 * * *", "Asia/Thimphu").after(at("2025-01-01T00Z")) == at("2025-01-01T18Z")
    finally:
        zoneinfo.reset_tzpath()


def test_an_id_is_the_same_in_every_release():
    made = id_of("nightly", 1_800_000_000)
    assert UUID(bytes=made) == UUID("00006b49-d200-82e0-ad2a-39f2b5e85771")
    assert due_of("nightly", made) == 1_800_000_000
    assert due_of("other", made) is due_of("nightly", uuid4().bytes) is None


@pytest.mark.parametrize(
    "wrong",
    [
        *({"cron": each} for each in ("", "daily", "60 * * * *", "0 0 31 2 *", "0 0 */31 2 1#2", None)),
        *({"zone": each} for each in ("", "Europe", "Berlin", "../UTC", None)),
        *({"name": each} for each in ("", "n" * 2000, 7)),
        *({"type": each} for each in ("", None, dict)),
        {"cron": "@reboot"},
        {"event": print},
        {"type": None, "event": "Due"},
    ],
)
def test_a_wrong_declaration_fails_at_once(wrong):
    for cls in (Client, BlockingClient):
        client = cls("127.0.0.1:7101", secret="s" * 32)
        with pytest.raises(InvalidRequest):
            client.schedule(**{"name": "n", "cron": "* * * * *", "type": "Due", **wrong})
