"""The HTML report of a drill: its timeline, its page and its file."""

import colorsys
import os
import re
from html.parser import HTMLParser
from itertools import combinations
from pathlib import Path

import pytest

from allsource.cli.app import run
from allsource.cli.control.cluster import ClusterFault, write_config
from allsource.cli.drill import command
from allsource.cli.drill.checks import KINDS, Fault
from allsource.cli.drill.history import ACKNOWLEDGED, UNKNOWN, Attempt
from allsource.cli.drill.page.charts import COLUMNS, Window
from allsource.cli.drill.page.document import DETAILS_MAX, ROUNDS_MAX, TOKENS, render
from allsource.cli.drill.report import INTERRUPTED, Report
from allsource.cli.drill.rounds import KILL, Round
from allsource.cli.drill.timeline import DrillTimeline, Injection, Interval

MARKUP = '</title></style><script>alert(1)</script><img src=x onerror="alert(2)">&amp;'
SECRET = "a-secret-of-this-test"


class Page(HTMLParser):
    """The elements of a page, each as its name, its attributes and the text that follows its start tag."""

    def __init__(self, html):
        super().__init__()
        self.elements = []
        self.feed(html)

    def handle_starttag(self, tag, attrs):
        self.elements.append([tag, dict(attrs), ""])

    def handle_data(self, data):
        if self.elements:
            self.elements[-1][2] += data

    def texts(self, name):
        return [text.strip() for tag, _, text in self.elements if tag == name]

    def classed(self, name):
        return [given for _, given, _ in self.elements if name in given.get("class", "").split()]

    def badges(self):
        return [given["class"].split()[1] for given in self.classed("badge")]


def drilled(rounds=2, nodes=("n1", "n2", "n3")):
    """A drill of 2 s per round. Each kills the leader of partition 0, which fails over in 0.3 s."""
    report, timeline = Report("kill-node", 3, seed=77), DrillTimeline(nodes, 2, end=2.0 * rounds)
    timeline.saw_leader(0.1, 0, 1, nodes[0])
    timeline.saw_leader(0.1, 1, 1, nodes[2])
    for number in range(rounds):
        begun = 2.0 * number
        timeline.injections.append(Injection(nodes[:1], begun + 0.5, begun + 0.9))
        timeline.saw_leader(begun + 0.85, 0, 2 * number + 2, nodes[1])
        timeline.saw_leader(begun + 1.5, 0, 2 * number + 3, nodes[0])
        report.rounds.append(Round(number + 1, nodes[:1], (0,), {0: 0.3, 1: 0.05}, {0: 0.05}, 0.4, 0.7))
        for tick in range(40):
            for partition in (0, 1) if not 10 < tick < 16 else (1,):
                ended, latency = begun + tick / 20, 0.3 if (partition, tick) == (0, 16) else 0.002
                timeline.history.add(
                    Attempt("w", partition, None, (), ended - latency, ended, ACKNOWLEDGED)
                )
    report.count(timeline.history)
    return report, timeline


def page_of(report, timeline, **parameters):
    return Page(render(report, timeline, KILL, parameters))


def test_a_successor_is_dated_from_the_fault_and_a_deposed_leader_is_ignored():
    _, timeline = drilled(rounds=1)
    timeline.saw_leader(1.6, 0, 2, "n2")
    timeline.saw_leader(1.7, 1, 5, "n3")
    assert timeline.leaders(0) == [Interval(0, 0.5, "n1"), Interval(0.5, 1.5, "n2"), Interval(1.5, 2, "n1")]
    assert timeline.leaders(1) == [Interval(0, 2, "n3")]


def test_columns_merge_and_keep_the_shortest_span():
    spans = [
        Interval(-5, -1),
        Interval(1, 1.000001),
        Interval(400, 410),
        Interval(405, 420),
        Interval(799.9, 900),
    ]
    assert Window(0, COLUMNS).columns(spans) == [(1, 2), (400, 420), (799, 800)]


def test_a_passed_drill_shows_its_checks_failovers_and_latency():
    report, timeline = drilled()
    page = page_of(report, timeline, Seed="77")
    assert page.texts("h1") == ["Passed"]
    assert page.badges() == ["ok"] * len(KINDS)
    assert {"77", "300 ms"} <= set(page.texts("dd"))
    assert len(page.texts("figure")) == 2
    outages = next(given["d"] for given in page.classed("outage") if "d" in given)
    assert re.findall(r"M(\d+) (\d+)H(\d+)", outages) == [("100", "0", "160"), ("500", "0", "560")]
    labels = [given.get("aria-label", "") for _, given, _ in page.elements]
    assert sum("the slowest took 300 ms" in label for label in labels) == 3
    assert render(report, timeline, KILL, {}) == render(*drilled(), KILL, {})


def test_a_restarted_node_is_not_drawn_as_up_before_it_is_back():
    report, timeline = drilled()
    del report.rounds[1]  # the node never came back
    paths = "".join(given.get("d", "") for given in page_of(report, timeline).classed("catching-up"))
    seconds = [
        int(x) * timeline.end / COLUMNS for bar in re.findall(r"M(\d+) \d+H(\d+)", paths) for x in bar
    ]
    assert seconds == [0.9, 1.6, 2.9, timeline.end]


def test_five_nodes_differ_in_more_than_lightness():
    for scheme in zip(*re.findall(r"--node-[0-4]: light-dark\(#(\w+), #(\w+)", TOKENS), strict=True):
        colours = [colorsys.rgb_to_hsv(*bytes.fromhex(colour)) for colour in scheme]
        assert len(colours) == 5
        for (hue, saturation, _), (other_hue, other_saturation, _) in combinations(colours, 2):
            assert abs(hue - other_hue) > 30 / 360 or abs(saturation - other_saturation) > 0.5


def test_a_count_of_one_is_singular():
    report = Report("kill-all", 1, seed=1)
    report.events = report.replicas = 1
    html = render(report, DrillTimeline(["n1"], 1), KILL, {})
    assert re.findall(r"\b1 ((?:node|event|log)s?)", html) == ["node", "event", "log"]


def test_the_usual_gaps_of_a_slow_cluster_are_not_outages():
    report, timeline = Report("kill-node", 1, seed=1), DrillTimeline(["n1"], 1, end=8.0)
    for ended in (*range(1, 11), *range(31, 41)):
        timeline.history.add(Attempt("w", 0, None, (), ended / 5 - 0.2, ended / 5, ACKNOWLEDGED))
    paths = [given["d"] for given in page_of(report, timeline).classed("outage") if "d" in given]
    assert re.findall(r"M(\d+) 0H(\d+)", *paths) == [("200", "620")]


def test_a_failed_check_fails_the_page_and_lists_its_first_violations():
    report, timeline = drilled()
    report.faults = [Fault("missing", f"event {number}") for number in range(1000)]
    page = page_of(report, timeline)
    assert page.texts("h1") == ["Failed"]
    assert page.badges() == ["bad"] + ["ok"] * (len(KINDS) - 1)
    assert sum(text.startswith("event ") for text in page.texts("li")) == DETAILS_MAX
    assert "1,000" in page.texts("dd")


@pytest.mark.parametrize(("within_ms", "verdict", "badge"), [(250, "Failed", "bad"), (300, "Passed", "ok")])
def test_the_failover_limit_is_a_check(within_ms, verdict, badge):
    report, timeline = drilled()
    report.within_ms = within_ms
    page = page_of(report, timeline)
    assert (page.texts("h1"), page.badges()[-1]) == ([verdict], badge)


@pytest.mark.parametrize(("stopped", "verdict"), [(INTERRUPTED, "Interrupted"), ("no writes", "Failed")])
def test_an_unfinished_drill_passes_no_check_and_shows_its_last_round(stopped, verdict):
    report, timeline = drilled()
    report.stopped = stopped
    report.rounds.pop()
    timeline.injections[-1].healed = None
    timeline.history.add(Attempt("w", 0, None, (), 2.5, 3.99, UNKNOWN))
    page = page_of(report, timeline)
    assert page.texts("h1") == [verdict]
    assert page.badges() == ["muted"] * len(KINDS)
    assert len(page.texts("figure")) == 2
    assert any(given.get("d") for given in page.classed("failed"))


def test_markup_in_any_text_stays_text():
    report, timeline = drilled(nodes=(MARKUP, "n2", "n3"))
    report.name = report.storage = report.remark = MARKUP
    report.stopped = f"{MARKUP}\u202e\x00\ud800"
    report.faults = [Fault("changed", MARKUP)]
    html = render(report, timeline, KILL, {MARKUP: MARKUP})
    page = Page(html.encode().decode())
    assert not {"script", "img"} & {tag for tag, _, _ in page.elements}
    assert not {"src", "href", "style", "onerror"} & {key for _, given, _ in page.elements for key in given}
    assert page.texts("pre")[0].startswith(f"{MARKUP}\\u202e\\u0000\\ud800")
    assert all(MARKUP in page.texts(name) for name in ("li", "dt", "dd"))


@pytest.mark.long
def test_a_long_drill_has_a_small_page_with_its_slowest_round():
    report, timeline = drilled(rounds=1500)
    report.rounds[700].takeover[0] = 0.39
    html = render(report, timeline, KILL, {})
    assert len(html) < 150_000
    page = Page(html)
    assert len(page.texts("figure")) == ROUNDS_MAX
    assert "Round 701: n1 killed" in page.texts("h3")


def test_the_tokens_are_those_of_the_console():
    console = (Path(__file__).parents[2] / "node/console/static/style.css").read_text()
    assert [line for line in TOKENS.splitlines() if line not in console] == []


@pytest.fixture
def config(tmp_path):
    return write_config(tmp_path, ["n1", "n2", "n3"], cluster_name="drilled", secret=SECRET)


def drill(config, path):
    return run(["drill", "pause-node", "--config", str(config), "--report", str(path)])


@pytest.mark.parametrize(
    "name", ["missing/r.html", ".", "cluster.yaml", "cluster.yaml/r", "pipe", "x" * 300]
)
def test_a_path_that_cannot_be_written_is_rejected_before_the_drill(config, monkeypatch, capsys, name):
    monkeypatch.setattr(command, "_run_on_cluster", lambda *_: pytest.fail("the drill started"))
    os.mkfifo(config.parent / "pipe")
    assert drill(config, config.parent / name) == 2
    assert "--report" in capsys.readouterr().err
    assert sorted(path.name for path in config.parent.iterdir()) == ["cluster.yaml", "pipe"]


@pytest.mark.parametrize(
    ("error", "status", "verdict"),
    [(KeyboardInterrupt(), 130, "Interrupted"), (ClusterFault(f"n1 logged {SECRET}"), 1, "Failed")],
)
def test_a_drill_that_ends_early_writes_its_page_without_secrets(
    config, monkeypatch, error, status, verdict
):
    def fail(*_):
        raise error

    monkeypatch.setattr(command, "_run_on_cluster", fail)
    path = config.parent / "report.html"
    path.write_text("an older report")
    assert drill(config, path) == status
    assert Page(path.read_text()).texts("h1") == [verdict]
    assert SECRET not in path.read_text()


def test_a_page_that_cannot_be_saved_fails_the_command_and_keeps_the_verdict(config, monkeypatch, capsys):
    path = config.parent / "report.html"
    monkeypatch.setattr(command, "_run_on_cluster", lambda *_: path.mkdir())
    assert drill(config, path) == 1
    out, err = capsys.readouterr()
    assert "PASSED" in out
    assert str(path) in err
    assert sorted(one.name for one in config.parent.iterdir()) == ["cluster.yaml", "report.html"]
