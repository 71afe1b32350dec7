"""scripts/bench_peers.py without servers: its checks of a system, its rounds, and its table and chart."""

import asyncio
from collections import defaultdict
from functools import partial
from unittest.mock import Mock
from xml.etree import ElementTree

import pytest

from allsource.cli.bench.events import Events
from scripts.benchmarks.manual.blocks import markers
from scripts.benchmarks.manual.tables import tables
from scripts.benchmarks.peers import command, jetstream, report, workloads
from scripts.benchmarks.peers.redis import Connection
from scripts.benchmarks.peers.report import BLOCK, Results
from scripts.benchmarks.peers.system import Conflict, System, WarmSystem
from scripts.benchmarks.peers.workloads import WORKLOADS, WrongResult
from scripts.benchmarks.shared import command_line

pytestmark = pytest.mark.long

EVENTS = Events(bodies=500)
SVG = "{http://www.w3.org/2000/svg}"


class InMemory(System):
    name, description = "in memory", "A dictionary."

    def __init__(self, starts=None):
        self.starts = [] if starts is None else starts

    async def start(self, directory, stack):
        self.starts.append((self, directory))
        self.streams = defaultdict(list)

    async def append(self, worker, stream, version, kind, data):
        return await self.append_batch(worker, stream, version, [kind], [data])

    async def append_batch(self, worker, stream, version, kinds, data):
        await asyncio.sleep(0.001)
        if version != len(self.streams[stream]):
            raise Conflict(stream)
        self.streams[stream] += data
        return version + len(data)

    async def read(self, worker, stream, limit):
        await asyncio.sleep(0)
        return self.streams[stream][:limit]

    def data_of(self, event):
        return event

    async def scan(self):
        for events in self.streams.values():
            yield len(events)

    async def version(self, stream):
        return len(self.streams[stream])

    async def kill_leader(self):
        pass


class IgnoresVersions(InMemory):
    async def append(self, worker, stream, version, kind, data):
        return await super().append(worker, stream, len(self.streams[stream]), kind, data)


class ScansTooLittle(InMemory):
    async def scan(self):
        yield sum(map(len, self.streams.values())) - 1


class ReadsOtherData(InMemory):
    def data_of(self, event):
        return event[1:]


class LosesAtFailover(InMemory):
    async def kill_leader(self):
        self.streams["failover-7"].pop()


class Warm(IgnoresVersions, WarmSystem):
    checks_versions, caveat = False, "It checks nothing."

    @classmethod
    async def warm_up(cls, systems, directory, stack, seconds):
        systems[0].starts.append(("warm-up", directory))
        systems[0].description = f"Warmed for {seconds} s."


@pytest.fixture(autouse=True)
def no_waiting(monkeypatch):
    monkeypatch.setattr(workloads, "CATCH_UP_S", 0)
    monkeypatch.setattr(command.os, "sync", lambda: None)


async def test_a_correct_system_gets_a_figure_for_each_workload_that_it_supports(monkeypatch):
    clock = asyncio.get_running_loop().time  # by the machine's, a window can pass before its first append
    monkeypatch.setattr(workloads, "closed_loop", partial(workloads.closed_loop, clock=clock))
    system = InMemory()
    system.unsupported = ("writer",)
    figures = await command.measure(system, list(WORKLOADS), EVENTS, 0.02)
    assert list(figures) == [key for key in WORKLOADS if key != "writer"]
    assert figures["scan"] > 0
    assert figures["failover"] > 0
    assert len(system.streams["bulk-1"]) == 1000


@pytest.mark.parametrize(
    ("system", "key"),
    [
        (IgnoresVersions, "writer"),
        (ScansTooLittle, "scan"),
        (ScansTooLittle, "scan-labelled"),
        (ReadsOtherData, "readers"),
        (LosesAtFailover, "failover"),
    ],
)
async def test_a_wrong_result_gives_no_figure(system, key):
    with pytest.raises(WrongResult):
        await command.measure(system(), [key], EVENTS, 0.02)


async def test_rounds_rotate_and_a_failure_is_reported_without_ending_the_run():
    starts = []
    good, bad = InMemory(starts), ScansTooLittle(starts)
    results = await command.compare([good, bad], ["scan"], 3, 0.01)
    assert [system for system, _ in starts] == [good, bad, bad, good, good, bad]
    assert not any(directory.exists() for _, directory in starts)
    assert (len(results[0].figures["scan"]), results[0].failures) == (3, [])
    assert (results[1].figures, len(results[1].failures)) == ({}, 3)
    assert report.section(results, "run").count("WrongResult") == 3


async def test_warm_servers_start_last_and_once_and_lose_a_server_only_at_the_end():
    starts = []
    one, other, cold = Warm(starts), Warm(starts), InMemory(starts)
    results = await command.compare([one, other, cold], ["scan", "failover"], 2, 0.01, 7)
    assert [system for system, _ in starts] == [cold, cold, "warm-up", one, other, other, one, one]
    assert not any(directory.exists() for _, directory in starts)
    assert [list(map(len, each.figures.values())) for each in results] == [[2, 1], [2], [2, 2]]
    assert results[0].description == "Warmed for 7 s."
    assert report.tables(results).count(Warm.caveat) == report.chart(results).count(Warm.caveat) == 1


async def test_a_failed_warm_up_keeps_the_figures_of_the_other_systems(monkeypatch):
    monkeypatch.setattr(Warm, "warm_up", Mock(side_effect=OSError))
    warm, cold = await command.compare([Warm(), InMemory()], ["scan"], 1, 0.01)
    assert (warm.figures, len(warm.failures), list(cold.figures)) == ({}, 1, ["scan"])


@pytest.mark.parametrize(
    ("reply", "confirmed"), [(b":1", True), (b":2", True), (b":0", False), (b"-ERR", False)]
)
async def test_a_pipeline_of_redis_appends_waits_for_a_replica(reply, confirmed):
    pytest.importorskip("hiredis")
    connection = Connection(shared=True)
    connection.connection_made(transport := Mock(is_closing=lambda: False))
    calls = [connection.call(("INCR", "key"), writes=True) for _ in range(2)]
    await asyncio.sleep(0)
    ((sent,),) = [call.args for call in transport.write.call_args_list]
    assert (sent.count(b"INCR"), sent.count(b"WAIT")) == (2, 1)
    connection.data_received(b":7\r\n:8\r\n")
    assert not any(call.done() for call in calls)
    connection.data_received(reply + b"\r\n")
    results = await asyncio.gather(*calls, return_exceptions=True)
    assert (results == [7, 8]) if confirmed else all(isinstance(one, RuntimeError) for one in results)


RESULTS = [
    Results("ours", "Durable.", {"writers": [9000, 1000, 2004], "failover": [52.4]}),
    Results("A & B", "Fast.", {"writers": [4008, 4008]}),
]


def test_the_table_has_medians_and_ranges():
    assert report.table(RESULTS).splitlines()[2:] == [
        "| 64 writers (appends/s) | **2,000** (1,000 to 9,000) | **4,010** (4,010 to 4,010) |",
        "| failover (ms, lower is better) | 52 | - |",
    ]


def test_the_first_table_has_only_the_systems_that_fsync_on_a_majority():
    weaker = Results("weaker", "Fast.", {"writers": [1]}, syncs_on_majority=False)
    first, second, _ = tables(report.section([weaker, *RESULTS], "run"))
    assert (list(first[0])[1:], list(second[0])[1:]) == (["ours", "A & B"], ["weaker"])
    others = [name for name, system in command.SYSTEMS.items() if not system.syncs_on_majority]
    assert others == ["kafka-no-fsync", "redis", "redis-multiplexed"]


@pytest.mark.parametrize(("version", "syncs"), [((2, 9), False), ((2, 10), True), ((3, 0), True)])
def test_nats_is_measured_only_if_it_can_fsync_each_append(version, syncs, monkeypatch, capsys):
    monkeypatch.setattr(jetstream, "find_program", lambda *_: "nats-server")
    monkeypatch.setattr(jetstream, "version_of", lambda _: version)
    found = command.available(["nats"])
    assert bool(found) == syncs
    assert "{}.{},".format(*version) in (found[0].description if syncs else capsys.readouterr().err)


def test_the_bars_are_proportional_to_the_medians_and_labelled():
    writers, failover = ElementTree.fromstring(report.chart(RESULTS)).findall(f"{SVG}g")
    ours, theirs = (float(bar.get("width")) for bar in writers.findall(f"{SVG}rect"))
    assert theirs == pytest.approx(2 * ours)
    assert [text.text for text in writers.findall(f"{SVG}text")[1:]] == ["ours", "2,000", "A & B", "4,010"]
    assert len(failover.findall(f"{SVG}rect")) == 1


def test_the_chart_marks_a_weaker_guarantee():
    def marked(*results):
        texts = ElementTree.fromstring(report.chart(results)).iter(f"{SVG}text")
        return [text.text for text in texts if "*" in text.text]

    strong = Results("strong", "", {"writer": [1.0]})
    name, footnote = marked(strong, Results("weak", "", {"writer": [2.0]}, syncs_on_majority=False))
    assert name == "weak*"
    assert "fsync" in footnote
    assert not marked(strong)


def test_a_chart_of_zeros_has_empty_bars():
    chart = ElementTree.fromstring(report.chart([Results("stalled", "", {"writer": [0.0]})]))
    assert chart.find(f"{SVG}g/{SVG}rect").get("width") == "0.0"


BEGIN, END = markers(BLOCK)


@pytest.mark.parametrize("text", [None, "", BEGIN, END, END + BEGIN])
async def test_a_page_without_markers_is_refused_before_the_run(tmp_path, monkeypatch, text):
    monkeypatch.setattr(command, "compare", None)
    page = tmp_path / "page.md"
    if text is not None:
        page.write_text(text)
    with pytest.raises(SystemExit, match=r"page\.md"):
        await command.run(page=page)


def test_a_missing_server_or_library_is_skipped_with_a_remedy(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("PATH", str(tmp_path))
    assert [one.name for one in command.available(["redis", "allsource"])] == ["allsource"]
    assert "apt install redis-server" in capsys.readouterr().err
    (tmp_path / "redis-server").touch(mode=0o755)
    monkeypatch.setattr("importlib.util.find_spec", lambda name: None)
    assert command.available(["redis"]) == []
    assert "pip install hiredis" in capsys.readouterr().err


@pytest.mark.parametrize(
    "arguments", ["--rounds 0", "--rounds 1.5", "--seconds -1", "--seconds nan", "--only other"]
)
def test_bad_options_are_refused(arguments, capsys):
    with pytest.raises(SystemExit) as refused:
        command_line(command.run, arguments.split())
    assert refused.value.code == 2
    assert f"argument {arguments.split()[0]}" in capsys.readouterr().err
