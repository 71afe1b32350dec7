"""`allsource import` with original times, and with the JSON of other programs."""

import time
from datetime import UTC, datetime, timedelta

import pytest

from allsource.cli.transfer.inputs.times import time_in
from allsource.client import InvalidRequest, NewEvent
from allsource.cluster.protocol.requests import AppendRequest
from allsource.node.admission.authorization import refusal
from allsource.node.admission.grants import Grant
from allsource.node.admission.users import User
from allsource.storage.model.appends.append import append_part
from allsource.testing.node import MemoryNode
from tests.support.imports import Commands, cli, event, lines

pytestmark = pytest.mark.long

__all__ = ["cli"]

THEN = datetime(2021, 3, 4, 5, 6, 7, tzinfo=UTC)


def dated(*seconds, stream="s"):
    return [event(one, stream, timestamp=(THEN + timedelta(seconds=one)).isoformat()) for one in seconds]


def test_times_are_kept_and_a_repeated_import_adds_nothing(cli):
    text = lines(*dated(0, 1, 1, 5), *dated(2, stream="other"))
    for _ in range(2):
        assert cli.load(text, "--keep-times")[0] == 0
    assert [(one.timestamp - THEN).total_seconds() for one in cli.events()] == [0, 1, 1, 5]
    with cli.node.blocking_client() as client:
        assert len(client.read_stream("s", as_of=THEN + timedelta(seconds=1)).events) == 3
        client.append("s", NewEvent.json("T"))
    assert cli.events()[-1].timestamp.year > THEN.year


def test_an_export_keeps_its_times_in_every_partition(cli, tmp_path, capsys):
    with MemoryNode() as node, node.blocking_client() as client:
        for number in range(150):
            client.append(f"s{number % 120}", NewEvent.json("T", number))
        original = sorted(client.scan())
        assert Commands(node, tmp_path, capsys)("export", tmp_path / "export")[0] == 0
    assert cli("import", tmp_path / "export", "--keep-times")[0] == 0
    with cli.node.blocking_client() as client:
        assert sorted(client.scan()) == original


def test_unsorted_input_changes_nothing(cli):
    status, printed = cli.load(lines(*dated(5, 3)), "--keep-times")
    assert (status, "line 2" in printed, "sort" in printed, cli.events()) == (1, True, True, [])


@pytest.mark.parametrize(("seconds", "says"), [(0, "never decrease"), (10**10, "future")])
def test_a_time_that_the_partition_cannot_take_is_an_error(cli, seconds, says):
    assert cli.load(lines(event("now")))[0] == 0
    status, printed = cli.load(lines(*dated(seconds)), "--keep-times", "--new-events")
    assert (status, "line 1" in printed, says in printed, cli.data()) == (1, True, True, ["now"])


BY_FIELDS = ("--stream", "who", "--type", "what", "--time", "at")
LONG = [10 + number // 50 for number in range(200)]


def rows(*seconds, who="s"):
    times = [(THEN + timedelta(seconds=one)).isoformat() for one in seconds]
    return lines(*[{"who": who, "what": "T", "at": at, "note": "x" * 100} for at in times])


@pytest.fixture
def small_batches(monkeypatch):
    monkeypatch.setattr("allsource.cli.transfer.inputs.source._BLOCK", 1000)
    monkeypatch.setattr("allsource.cli.transfer.inputs.source.AHEAD_BYTES_MAX", 1000)
    monkeypatch.setattr("allsource.cli.transfer.importer.sorting.BATCH_BYTES", 1000)


@pytest.mark.usefixtures("small_batches")
@pytest.mark.parametrize("option", ["--sort", "--new-times"])
def test_a_late_row_is_found_before_the_first_write_and_the_advice_works(cli, option):
    text = rows(*LONG, 0)
    status, printed = cli.load(text, *BY_FIELDS)
    assert (status, "line 201" in printed, option in printed, cli.events()) == (1, True, True, [])
    assert cli.load(text, *BY_FIELDS, option)[0] == 0
    assert len(cli.events()) == 201


@pytest.mark.usefixtures("small_batches")
@pytest.mark.parametrize("options", [(), ("--sort",)], ids=["plain", "sorted"])
@pytest.mark.parametrize(
    "last", [rows(10**10), rows(99, who=""), b'{"who": '], ids=["future", "no stream", "cut off"]
)
def test_a_fault_in_the_last_row_changes_nothing(cli, last, options):
    status, printed = cli.load(rows(*LONG) + last, *BY_FIELDS, *options)
    assert (status, "line 201" in printed, cli.events()) == (1, True, [])


def test_a_file_that_has_grown_by_a_late_row_is_finished_with_new_times(cli):
    assert cli.load(rows(1, 5), *BY_FIELDS)[0] == 0
    status, printed = cli.load(rows(1, 5, 3), *BY_FIELDS)
    assert (status, "--sort" in printed, "--new-times" in printed) == (1, False, True)
    assert cli.load(rows(1, 5, 3), *BY_FIELDS, "--new-times") == (
        0,
        "1 event imported, 2 were there already\n",
    )


@pytest.mark.parametrize("options", [(), ("--new-times",)], ids=["kept", "new"])
def test_a_late_row_in_a_sorted_file_that_has_grown_is_imported_on_its_own(cli, options):
    assert cli.load(rows(5, 1), *BY_FIELDS, "--sort")[0] == 0
    others = b"".join(rows(9, who=f"other-{number}") for number in range(20))
    status, printed = cli.load(rows(5, 1, 3) + others, *BY_FIELDS, "--sort", *options)
    assert (status, "line 3" in printed, "--new-events" in printed) == (1, True, True)
    assert cli.load(rows(5, 1) + others, *BY_FIELDS, "--sort", *options) == (
        0,
        "20 events imported, 2 were there already\n",
    )
    assert cli.load(rows(3), *BY_FIELDS, "--new-times", "--new-events")[0] == 0
    assert len(cli.events()) == 3


def test_a_row_before_a_stored_one_of_the_same_time_is_late(cli):
    stored, added = rows(5), rows(5).replace(b"xxx", b"new")
    assert cli.load(stored, *BY_FIELDS, "--sort")[0] == 0
    status, printed = cli.load(added + stored, *BY_FIELDS, "--sort")
    assert (status, "line 1" in printed, len(cli.events())) == (1, True, 1)
    assert cli.load(added, *BY_FIELDS, "--sort", "--new-events")[0] == 0, (
        "another file may continue at the same time"
    )


def test_a_sorted_file_can_grow_after_its_late_row_was_imported(cli):
    assert cli.load(rows(1, 5), *BY_FIELDS, "--sort")[0] == 0
    assert cli.load(rows(3), *BY_FIELDS, "--new-times", "--new-events")[0] == 0
    assert cli.load(rows(1, 5, 6, 7), *BY_FIELDS, "--sort", "--new-times", "--new-events", "--again") == (
        0,
        "2 events imported, 2 were there already\n",
    )


def test_a_truncated_row_is_not_called_late(cli):
    assert cli.load(rows(1, 5, 6), *BY_FIELDS, "--sort")[0] == 0
    with cli.node.blocking_client() as client:
        client.truncate("s", before=2)
    status, printed = cli.load(rows(1, 5, 6, 3), *BY_FIELDS, "--sort")
    assert (status, "line 4" in printed, "--new-events" in printed) == (1, True, True)
    assert cli.load(rows(1, 5, 6), *BY_FIELDS, "--sort", "--skip-deleted")[0] == 0
    assert cli.load(rows(3), *BY_FIELDS, "--new-times", "--new-events", "--assume-new=s")[0] == 0
    assert len(cli.events()) == 3


@pytest.mark.usefixtures("small_batches")
def test_an_unreadable_timer_in_the_last_line_changes_nothing(cli):
    events = lines(*[{"stream": "s", "type": "T", "data": "x" * 100}] * 50)
    timer = lines({"timer": {"stream": "s", "name": "a", "due": "soon", "event": {}}})
    status, printed = cli.load(events + timer)
    assert (status, "line 51" in printed, cli.events()) == (1, True, [])


def test_a_sorted_import_that_the_cluster_stops_is_finished_with_new_times(cli):
    with cli.node.blocking_client() as client:
        client.append("{s}gone", NewEvent.json("T"))
        client.delete("{s}gone")
    streams = ["{s}1", *(f"other-{number}" for number in range(20))]
    text = b"".join(rows(5, 1, who=stream) for stream in streams)
    status, printed = cli.load(text, *BY_FIELDS, "--sort")
    assert (status, "Add --new-times" in printed, "so far" in printed) == (1, True, True)
    for _ in range(2):
        assert cli.load(text, *BY_FIELDS, "--sort", "--new-times")[0] == 0
        assert {len(cli.events(stream)) for stream in streams} == {2}


@pytest.mark.parametrize("options", [(), ("--new-times",)], ids=["kept", "new"])
def test_a_sorted_import_can_be_repeated_after_an_erasure_and_a_truncation(cli, options):
    text = rows(4, 3, 2, 1)
    assert cli.load(text, *BY_FIELDS, "--sort", *options)[0] == 0
    with cli.node.blocking_client() as client:
        client.erase("s", [3])
        client.truncate("s", before=2)
    assert cli.load(text, *BY_FIELDS, "--sort", *options, "--skip-deleted")[0] == 0
    assert [one.version for one in cli.events()] == [2, 3, 4]


def test_options_are_suggested_only_for_the_first_object(cli):
    for text, options in (
        (lines(event(1), event(2, total=5)), ()),
        (rows(1) + lines({"who": "s", "kind": "T", "at": THEN.isoformat()}), BY_FIELDS),
    ):
        status, printed = cli.load(text, *options)
        assert (status, "line 2" in printed, "--stream" in printed) == (1, True, False)


@pytest.mark.usefixtures("small_batches")
def test_a_pipe_that_stops_midway_is_finished_with_new_times(cli):
    text = rows(*LONG, 0)
    status, printed = cli.pipe(text, *BY_FIELDS)
    assert cli.events()
    assert (status, "--sort" in printed, "--new-times" in printed) == (1, False, True)
    assert cli.load(text, *BY_FIELDS, "--new-times")[0] == 0
    assert len(cli.events()) == 201


def test_one_partition_in_use_keeps_the_history_out_of_all(cli):
    assert cli.load(lines(event("now")))[0] == 0
    text = b"".join(rows(0, who=f"old-{number}") for number in range(100))
    status, printed = cli.load(text, *BY_FIELDS)
    assert (status, "never decrease" in printed, "--new-times" in printed) == (1, True, True)
    assert cli.load(text, *BY_FIELDS, "--new-times") == (0, "100 events imported\n")


def test_an_event_without_a_time_is_an_error(cli):
    status, printed = cli.load(lines(event(0)), "--keep-times")
    assert (status, "--time" in printed, cli.events()) == (1, True, [])


def test_only_an_admin_may_choose_the_time():
    request = AppendRequest((append_part("s", NewEvent.json("T"), "any"),))
    writer = User("writer", grants=(Grant(frozenset({"append", "consume"})),))
    admin = User("admin", grants=(*writer.grants, Grant(frozenset({"admin"}))))
    assert refusal(writer, request) is None
    assert refusal(writer, request._replace(timestamp_us=1)).details["role"] == "admin"
    assert refusal(admin, request._replace(timestamp_us=1)) is None


def test_a_foreign_object_becomes_the_data_as_it_is_written(cli):
    line = b'{"order": {"id": 7}, "kind": "Paid", "at": 1614834367000, "total": 1.50, "id": 3}'
    assert cli.load(line + b"\n" + line, "--stream", "order.id", "--type", "kind", "--time", "at")[0] == 0
    assert [(one.type, one.data, one.timestamp) for one in cli.events("7")] == [("Paid", line, THEN)] * 2


def test_the_other_keys_of_a_foreign_event_keep_their_meaning(cli):
    text = lines({"streamId": "s", "eventType": "Paid", "data": {"total": 5}, "metadata": {"by": "card"}})
    assert cli.load(text, "--stream", "streamId", "--type", "eventType")[0] == 0
    assert [(one.json(), one.metadata_json()) for one in cli.events()] == [({"total": 5}, {"by": "card"})]


def test_a_missing_field_names_its_line_and_the_fields_that_exist(cli):
    status, printed = cli.load(lines({"who": "s", "type": "T"}), "--stream", "whom")
    assert (status, "line 1" in printed, "'whom'" in printed) == (1, True, True)
    assert {"who", "type"} <= {line.split()[0] for line in printed.splitlines()}


@pytest.mark.parametrize(
    "raw",
    ['"2021-03-04T07:06:07+02:00"', '"2021-03-04 05:06:07"', "1614834367", "1614834367.0",
     '"1614834367000"', "1614834367000000", "1614834367000000000"],
)  # fmt: skip
def test_a_time_is_a_text_or_a_unix_time_in_any_unit(raw):
    assert time_in({"t": raw.encode()}, "t") == THEN.timestamp() * 10**6


@pytest.mark.parametrize(
    "raw", ["null", "0", "-5", "20210304", '"NaN"', '"04/03/2021"', '"1969-01-01"', "1e99", "{}"]
)
def test_an_ambiguous_or_impossible_time_is_rejected(raw):
    with pytest.raises(InvalidRequest):
        time_in({"t": raw.encode()}, "t")


@pytest.mark.parametrize(
    ("digits", "time_format"),
    [
        ("202103040506", "%Y%m%d%H%M"),
        ("150320210506", "%d%m%Y%H%M"),
        ("210304050607", "%y%m%d%H%M%S"),
        ("20210304050607", "%Y%m%d%H%M%S"),
        ("20210304050607000", "%Y%m%d%H%M%S%f"),
        ("15032021050607", "%d%m%Y%H%M%S"),
    ],
)
def test_digits_that_can_be_a_date_need_a_format(cli, digits, time_format):
    text = lines(event(0, timestamp=int(digits)))
    status, printed = cli.load(text, "--keep-times")
    assert (status, "--time-format" in printed, cli.events()) == (1, True, [])
    assert cli.load(text, "--time", "timestamp", "--time-format", time_format)[0] == 0
    assert [(one.timestamp.year, one.timestamp.month) for one in cli.events()] == [(2021, 3)]


@pytest.mark.parametrize("raw", [b"202103040506.0", b"990304050607"])
def test_an_early_unix_time_in_milliseconds_is_still_read(raw):
    assert time_in({"t": raw}, "t") == float(raw) * 1000


@pytest.fixture
def in_central_europe(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.usefixtures("in_central_europe")
@pytest.mark.parametrize(
    ("zone", "code", "hours"),
    [
        ("CET", "%Z", []),
        ("PST", "PST", []),
        ("UTC", "%Z", [5]),
        ("GMT", "GMT", [5]),
        ("+0100 CET", "%z %Z", [4]),
    ],
)
def test_the_name_of_another_zone_is_not_taken_for_utc(cli, zone, code, hours):
    text = lines(event(0, at=f"2021-03-04 05:06 {zone}"))
    status, printed = cli.load(text, "--time", "at", "--time-format", f"%Y-%m-%d %H:%M {code}")
    assert [one.timestamp.hour for one in cli.events()] == hours
    assert (status == 0, "%z" in printed) == (bool(hours), not hours)


def test_sorting_keeps_the_order_of_equal_times_and_a_repeated_import_adds_nothing(cli):
    tie = {**dated(3)[0], "data": "second"}
    for _ in range(2):
        assert cli.load(lines(*dated(5, 3), tie, *dated(1)), "--sort")[0] == 0
    assert cli.data() == [1, 3, "second", 5]


def test_sorting_stores_nothing_if_a_time_is_missing(cli):
    status, printed = cli.load(lines(*dated(1), event(2)), "--sort")
    assert (status, "line 2" in printed, cli.events()) == (1, True, [])


def test_a_sorted_export_keeps_its_times_versions_and_deletions_in_fewer_partitions(
    tmp_path, capsys, monkeypatch
):
    monkeypatch.setattr("allsource.cli.transfer.importer.sorting.BATCH_BYTES", 1000)

    def stored(client):
        return sorted((one.stream, one.version, one.id, one.data, one.timestamp) for one in client.scan())

    with MemoryNode() as node, node.blocking_client() as client:
        for number in range(60):
            client.append(f"s{number % 12}", NewEvent.json("T", number))
        client.truncate("s1", before=3)
        client.delete("s2")
        client.append("s2", NewEvent.json("T", "reopened"))
        original = stored(client)
        assert Commands(node, tmp_path, capsys)("export", tmp_path / "export")[0] == 0
    export = (tmp_path / "export").read_bytes().splitlines(keepends=True)
    with MemoryNode(partitions=1) as node, node.blocking_client() as client:
        target = Commands(node, tmp_path, capsys)
        for damaged in (export[:-1], export[:5] + export[6:], export * 2):
            assert (target.load(b"".join(damaged), "--sort")[0], stored(client)) == (1, [])
        for _ in range(2):
            assert target.load(b"".join(export), "--sort")[0] == 0
            assert stored(client) == original


@pytest.mark.parametrize(
    ("foreign", "options"),
    [
        (
            {"eventId": "1", "streamId": "s", "eventType": "T", "data": {}},
            "--stream streamId --type eventType",
        ),
        ({"order": {"id": "s"}, "kind": "T"}, "--stream order.id --type kind"),
        ({"stream": "s", "type": "T", "total": 5}, "--stream stream --type type"),
    ],
)
def test_foreign_json_lists_the_fields_that_the_options_need(cli, foreign, options):
    status, printed = cli.load(lines(foreign))
    assert status == 1
    assert set(options.split()[1::2]) <= {line.split()[0] for line in printed.splitlines()}
    assert cli.load(lines(foreign), *options.split())[0] == 0
    assert [one.type for one in cli.events()] == ["T"]


def test_any_number_of_empty_arrays_can_precede_an_event(cli):
    assert cli.load(b"[]\n" * 50_001 + lines(event(1))) == (0, "1 event imported\n")
