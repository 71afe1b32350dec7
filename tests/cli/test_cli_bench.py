"""The benchmark's measurement and reporting, without a cluster."""

import asyncio
import json
import os
import time
import zlib
from pathlib import Path

import click
import pytest

from allsource.cli.bench.command import (
    COLUMNS,
    CORES,
    RATIOS,
    as_json,
    bench,
    cores_row,
    earlier_metrics,
    markdown,
    ratios,
    row,
)
from allsource.cli.bench.events import Events
from allsource.cli.bench.growth import COLUMNS as GROWTH
from allsource.cli.bench.growth import GrowthResult, sizes
from allsource.cli.bench.measure import (
    Meter,
    WorkloadResult,
    closed_loop,
    machine_facts,
    median_round,
    merge,
)
from allsource.cli.bench.workloads import WORKLOADS, Killed
from allsource.cli.control.processes import cpu_seconds
from allsource.cli.targets import DEFAULT_CONFIG
from allsource.config.load import load_settings

CONFIG = Path(__file__).parents[2] / DEFAULT_CONFIG


async def test_a_closed_loop_never_has_more_in_flight_than_workers() -> None:
    in_flight, most = 0, 0

    async def operation(worker: int) -> int:
        nonlocal in_flight, most
        in_flight += 1
        most = max(most, in_flight)
        await asyncio.sleep(0.001)
        in_flight -= 1
        return 10

    measured = await closed_loop(
        *("w", "event", operation),
        workers=4,
        seconds=0.2,
        warm_up_s=0.05,
        nodes=[],
        clock=asyncio.get_running_loop().time,
    )
    assert most == 4
    assert in_flight == 0
    assert measured.units == 10 * len(measured.latencies) > 0
    assert min(measured.latencies) >= 0.001
    assert measured.per_second == pytest.approx(measured.units / 0.2)
    assert measured.server_cpu is None


async def test_warm_up_and_late_operations_are_not_counted() -> None:
    begun: list[float] = []

    async def operation(worker: int) -> int:
        begun.append(time.perf_counter())
        await asyncio.sleep(0.03)
        return 1

    measured = await closed_loop(
        *("w", "e", operation),
        workers=1,
        seconds=0.1,
        warm_up_s=0.1,
        nodes=[],
        clock=asyncio.get_running_loop().time,
    )
    assert 0 < measured.units < len(begun) - 2


async def test_what_began_in_the_warm_up_and_ends_in_time_is_counted() -> None:
    ticks = 0

    async def operation(worker: int) -> int:
        nonlocal ticks
        ticks += 2
        return 1

    measured = await closed_loop(
        *("w", "e", operation),
        workers=1,
        seconds=6 / 64,
        warm_up_s=1 / 64,
        nodes=[],
        clock=lambda: ticks / 64,
    )
    assert measured.per_second == 32


def test_a_meter_measures_servers_and_client_separately() -> None:
    class Busy:
        """A fake node that is the test process itself."""

        def cpu_seconds(self) -> float:
            return cpu_seconds(os.getpid())

    meter = Meter([Busy(), Busy()])  # type: ignore[list-item]
    end = time.process_time() + 0.1
    while time.process_time() < end:
        pass
    servers, client = meter.read()
    assert servers is not None
    assert client == pytest.approx(0.1, abs=0.05)
    assert servers == pytest.approx(2 * client, abs=0.08)


MEASURED = WorkloadResult("64-writers", "append", 20_000, 2.0, [0.001] * 98 + [0.005, 0.2], 4.0, 1.0)


def test_a_row_has_every_figure() -> None:
    assert row(MEASURED) == ["64-writers", "10,000 appends/s", "1.00", "5.00", "200", "0.20", "0.0500"]
    assert len(COLUMNS) == len(row(MEASURED))


def test_figures_that_are_not_known_are_not_made_up() -> None:
    elsewhere = WorkloadResult("scan", "event", 10, 1.0, [1.0], None, 0.0)
    assert row(elsewhere)[5] == "-"
    assert as_json(elsewhere)["server_cpu_s_per_1000"] is None
    assert WorkloadResult("w", "e", 0, 1.0, [], 1.0, 1.0).cpu_per_1000(1.0) is None


def test_json_has_milliseconds_and_rates() -> None:
    found = as_json(MEASURED)
    assert (found["per_second"], found["p50_ms"], found["p99_ms"], found["max_ms"]) == (10_000, 1, 5, 200)
    assert (found["server_cpu_s_per_1000"], found["client_cpu_s_per_1000"]) == (0.2, 0.05)


def test_events_per_core_come_from_cpu_time() -> None:
    reads = WorkloadResult("read-64", "read", 20_000, 2.0, [0.001], 4.0, 1.0, clients=2, events_per_unit=10)
    assert cores_row(reads) == ["read-64", "2", "100,000", "2.00", "0.50", "50,000", "200,000"]
    assert len(CORES) == len(cores_row(reads))
    assert as_json(reads)["events_per_second_per_server_core"] == 50_000
    for server_cpu in (None, 0.0):
        unmeasured = WorkloadResult("scan", "event", 10, 1.0, [1.0], server_cpu, 1.0)
        assert as_json(unmeasured)["events_per_second_per_server_core"] is None


def test_percentiles_are_taken_over_the_requests_of_all_processes() -> None:
    fast = WorkloadResult("w", "append", 990, 2.0, [0.001] * 990, 4.0, 1.0)
    slow = WorkloadResult("w", "append", 10, 2.0, [0.5] * 10, None, 0.5)
    merged = merge([fast, slow])
    assert [merged.latency(percent) for percent in (50, 99, 100)] == [0.001, 0.001, 0.5]
    assert (merged.per_second, merged.server_cpu, merged.client_cpu, merged.clients) == (500, 4.0, 1.5, 2)


async def test_a_late_process_counts_the_window_of_the_others() -> None:
    ticks = 4

    async def operation(worker: int) -> int:
        nonlocal ticks
        ticks += 1
        return 1

    measured = await closed_loop(
        *("w", "e", operation),
        workers=1,
        seconds=8 / 64,
        warm_up_s=6 / 64,
        nodes=[],
        clock=lambda: ticks / 64,
        start=0.0,
    )
    assert (measured.units, ticks) == (8, 14)


@pytest.mark.parametrize("words", ["0", "-1", "257", "1.5", "many", "", "2 --grow 1k"])
def test_an_invalid_number_of_clients_is_rejected(words: str) -> None:
    with pytest.raises(click.UsageError):
        bench.main(["--clients", *words.split(" ")], standalone_mode=False)


def test_facts_and_figures_make_a_document(tmp_path: Path) -> None:
    facts = machine_facts(load_settings(CONFIG), tmp_path, 5.0)
    text = markdown(facts, COLUMNS, [row(MEASURED)])
    assert "durability fsync" in text
    assert f"{os.cpu_count()} cores" in text
    assert "bytes of JSON on average, of five kinds; 5 s each" in text
    assert "| 64-writers | 10,000 appends/s | 1.00 |" in text
    assert "fdatasync of 4 KiB" in text


def test_events_are_like_those_of_applications() -> None:
    events = Events(bodies=512)
    some = events.some(512)
    assert len({event.data for event in some}) == len({event.id for event in some}) == 512
    assert len({event.type for event in some}) == 5
    assert all(isinstance(json.loads(event.data), dict) for event in some)
    assert events.average_bytes == sum(len(event.data) for event in some) // 512
    assert events.next().data == some[0].data, "then they begin anew"
    assert [event.data for event in Events(bodies=512).some(9)] == [event.data for event in some[:9]]
    packed = zlib.compress(b"".join(event.data for event in some))
    assert 2 < sum(len(event.data) for event in some) / len(packed) < 5, "neither padding nor noise"


def test_of_several_rounds_the_median_is_shown() -> None:
    rounds = [WorkloadResult("w", "e", units, 1.0, [], None, 0.0) for units in (9, 3, 5, 4)]
    assert median_round(rounds).units == 4
    assert median_round(rounds[:3]).units == 5
    assert median_round(rounds[:1]).units == 9


def test_figures_are_compared_with_an_earlier_run() -> None:
    earlier = {**as_json(MEASURED), "per_second": 5000.0, "p50_ms": 4.0, "server_cpu_s_per_1000": None}
    before = earlier_metrics("old.json", json.dumps({"facts": {}, "results": [earlier]}))
    assert ratios(MEASURED, before) == ["64-writers", "2.00", "0.25", "1.00", "-", "1.00"]
    assert len(RATIOS) == len(ratios(MEASURED, before))
    unknown = WorkloadResult("scan", "event", 10, 1.0, [1.0], None, 0.0)
    assert ratios(unknown, before) == ["scan", *["-"] * 5]


@pytest.mark.parametrize("text", ["", "[]", "{}", '{"results": [1]}', '{"results": [{}]}'])
def test_an_invalid_baseline_is_reported(text: str) -> None:
    with pytest.raises(click.BadParameter, match=r"old\.json is not what"):
        earlier_metrics("old.json", text)


@pytest.mark.completeness
def test_every_workload_has_a_description() -> None:
    assert all((workload.__doc__ or "").strip() for workload in WORKLOADS.values())


def test_growth_sizes_are_parsed() -> None:
    def read(text: str | None) -> list[int]:
        return sizes(click.Context(bench), bench.params[0], text)

    assert read(None) == []
    assert read("500,100k,1M") == [500, 100_000, 1_000_000]
    for wrong in ("", "0", "1M,100k", "1M,1m", "1.5M", "-1", "k"):
        with pytest.raises(click.BadParameter, match="increasing sizes"):
            read(wrong)


def test_a_measurement_at_a_size_is_a_row_and_an_object() -> None:
    grown = GrowthResult(1_000_000, MEASURED, MEASURED, MEASURED, 90, 1200, Killed(0.05, 1.5))
    assert len(grown.row()) == len(GROWTH)
    assert grown.row()[:2] == ["1,000,000", "10,000"]
    found = grown.as_json()
    assert (found["events"], found["read_p99_ms"], found["failover_ms"]) == (1_000_000, 5.0, 50.0)
    assert found["append_server_cpu_s_per_1000"] == 0.2
