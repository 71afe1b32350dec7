"""Samples describe one interval, and the history takes each peer's sample once."""

import msgspec
import pytest

from allsource.cluster.protocol.payload import UINT_MAX
from allsource.node.activity.report import NodeTraffic
from allsource.node.activity.traffic import Sample, Totals, TrafficHistory, sample_between
from allsource.node.observe.histogram import Histogram

SECOND = 1_000_000
IDLE = Sample(1, 2 * SECOND, 0, 0, 0, 0, 0, 0, 0, 0, 0)


def test_percentiles_cover_only_the_interval() -> None:
    appends, reads = Histogram(), Histogram()
    for _ in range(1000):
        appends.record(1.0)
    before = Totals(SECOND, 1000, appends.counts(), reads.counts())
    for seconds in [0.002] * 98 + [0.050] * 2:
        appends.record(seconds)
    after = Totals(3 * SECOND, 1300, appends.counts(), reads.counts())
    properties = {'rocksdb_blob_bytes{family="log"}': 5, "rocksdb_wal_bytes": 9, "disk_free_bytes": 70}
    history = TrafficHistory(60 * SECOND, 10)
    history.add("n1", sample_between(1, before, after, properties))
    history.close_row(3 * SECOND)

    [row] = history.after(0)
    found = row.nodes["n1"]
    assert (found.appends_per_s, found.events_per_s, found.reads_per_s) == (50, 150, 0)
    assert 2 <= found.append_p50_ms <= 2 * 1.07
    assert 50 <= found.append_p99_ms <= 50 * 1.07
    assert (found.read_p50_ms, found.read_p99_ms) == (None, None)
    assert (found.stored_bytes, found.disk_free_bytes) == (5, 70)


def test_a_full_disk_differs_from_an_unknown_one() -> None:
    before, after = Totals(0, 0, [0], [0]), Totals(SECOND, 0, [0], [0])
    assert sample_between(1, before, after, {"disk_free_bytes": 0}).disk_free_bytes
    assert not sample_between(1, before, after, {}).disk_free_bytes


def test_a_sample_that_every_heartbeat_repeats_is_in_one_row() -> None:
    history = TrafficHistory(60 * SECOND, 10)
    for at, number in enumerate((1, 1, 2)):
        history.add("n2", IDLE._replace(number=number))
        history.close_row(at)
    assert [list(row.nodes) for row in history.after(0)] == [["n2"], [], ["n2"]]


@pytest.mark.parametrize("values", [(), IDLE[:-1], IDLE._replace(duration_us=0)])
def test_values_that_are_not_samples_are_ignored(values: tuple[int, ...]) -> None:
    history = TrafficHistory(60 * SECOND, 10)
    history.add("n2", values)
    history.close_row(0)
    assert history.after(0)[0].nodes == {}


def test_extreme_and_further_values_give_valid_json() -> None:
    history = TrafficHistory(60 * SECOND, 10)
    history.add("n2", (1, 1, *[UINT_MAX] * 20))
    history.close_row(0)
    found = history.after(0)[0].nodes["n2"]
    assert msgspec.json.decode(msgspec.json.encode(found), type=NodeTraffic) == found


def test_rows_are_bounded_by_age_and_number() -> None:
    history = TrafficHistory(10, 4)
    for at in range(6):
        history.close_row(at)
    assert [row.at for row in history.after(0)] == [2, 3, 4, 5]
    assert [row.at for row in history.after(4)] == [4, 5]
    assert history.after(6) == []
    history.close_row(15)
    assert [row.at for row in history.after(0)] == [5, 15]
