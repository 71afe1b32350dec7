"""Short runs of an embedded store do not pile up files."""

from random import Random

import pytest

from allsource import NewEvent, open_repository
from allsource.storage.model.events import BINARY
from allsource.storage.rocksdb import small_files
from allsource.storage.rocksdb.small_files import Table, ranges_to_merge

MIB = 1 << 20


def tiny(prefix, count):
    return [Table(key, key, 1000) for key in (b"%s%03d" % (prefix, number) for number in range(count))]


@pytest.mark.parametrize(
    ("tables", "ranges"),
    [
        pytest.param(tiny(b"a", 15), [], id="too few"),
        pytest.param([*tiny(b"a", 16), Table(b"b", b"c", 64 * MIB)], [(b"a000", b"a015")], id="beside"),
        pytest.param([*tiny(b"a", 16), Table(b"a", b"c", 64 * MIB)], [], id="too few for a large table"),
        pytest.param([*tiny(b"a", 65), Table(b"a", b"c", 64 * MIB)], [(b"a000", b"a064")], id="enough"),
        pytest.param(
            [*tiny(b"a", 400), Table(b"b", b"b", 300 * MIB), *tiny(b"c", 400)],
            [(b"a000", b"a399"), (b"c000", b"c399")],
            id="around more than one merge may rewrite",
        ),
    ],
)
def test_small_tables_are_merged_when_they_pay_for_what_is_rewritten(tables, ranges):
    assert list(ranges_to_merge(tables)) == ranges


async def test_short_runs_leave_few_tables_and_blob_files(tmp_path, monkeypatch):
    monkeypatch.setattr(small_files, "FILES_MIN", 4)
    payloads = [Random(run).randbytes(5000) for run in range(14)]
    for payload in payloads:
        async with open_repository(f"rocksdb://{tmp_path}?durability=os") as events:
            await events.append("meter", NewEvent("Read", payload, encoding=BINARY))
    assert len(list(tmp_path.rglob("*.blob"))) <= 4
    assert len(list(tmp_path.rglob("*.sst"))) < 2 * len(payloads)
    async with open_repository(f"rocksdb://{tmp_path}") as events:
        assert [event.data for event in await events.read_stream("meter")] == payloads
