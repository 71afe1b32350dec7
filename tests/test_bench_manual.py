"""`scripts/bench.py manual` without benchmarks: how it reads tables, and how it rewrites the page."""

import asyncio
import re
import shlex
from functools import partial
from pathlib import Path

import pytest

from allsource.cli.app import cli
from allsource.cli.output import markdown_table, plain_table
from allsource.config.version import VERSION
from scripts import bench
from scripts.benchmarks import shared
from scripts.benchmarks.manual import command, readme, views
from scripts.benchmarks.manual.blocks import block, markers, replace_block
from scripts.benchmarks.manual.page import DETAILS, MACHINE, PAGE, Page, facts
from scripts.benchmarks.manual.sections import SECTIONS, Section
from scripts.benchmarks.manual.tables import rows_of, tables
from scripts.benchmarks.peers import command as peers
from scripts.benchmarks.peers.report import Results, section
from scripts.benchmarks.peers.workloads import WORKLOADS
from scripts.benchmarks.shared import ROOT
from scripts.benchmarks.sizing import table_bytes

FACTS = {"release": "0.1.0", "processor": "Z80", "disk": "ext4; fdatasync of 4 KiB 1 ms"}
REPLAY = "workload  result            cost\nreplay    123,456 events/s  2 us\n"


def text_of(*rows: tuple[str, ...]) -> str:
    return "\n".join(plain_table(rows[0], rows[1:]))


def with_blocks(*names: str, text: str = "old") -> str:
    return "".join("prose\n{}\n{text}\n{}\n".format(*markers(name), text=text) for name in names)


@pytest.mark.parametrize("printed", [markdown_table, lambda *table: "\n".join(plain_table(*table))])
def test_a_table_is_read_as_it_was_printed(printed):
    table = printed(("", "ratio", "a b", "ratio"), [("x y", "1", "", "2"), ("z", "long cell", "3", "")])
    rows = [
        {"": "x y", "ratio": "1", "a b": "", "ratio 2": "2"},
        {"": "z", "ratio": "long cell", "a b": "3", "ratio 2": ""},
    ]
    assert tables(f"a title\n{table}\na remark\n{table}\n") == [rows, rows]


def test_the_size_of_a_store_counts_a_table_once_although_a_checkpoint_links_it(tmp_path):
    for name in ("1.sst", "2.blob"):
        (tmp_path / name).write_bytes(bytes(100))
    (tmp_path / "checkpoint").mkdir()
    (tmp_path / "checkpoint/1.sst").hardlink_to(tmp_path / "1.sst")
    assert table_bytes(tmp_path) == 200


def test_only_the_text_between_the_markers_is_replaced():
    page = replace_block(with_blocks("a", "a-b"), "a", "new")
    assert page == with_blocks("a", text="\nnew\n") + with_blocks("a-b")
    assert replace_block(page, "a", "new") == page


@pytest.mark.completeness
def test_the_manual_has_each_block_once_and_in_order():
    found = re.findall(r"<!-- (begin|end): (.+) -->", PAGE.read_text() + DETAILS.read_text())
    assert found == [(edge, name) for name in (MACHINE, *SECTIONS) for edge in ("begin", "end")]


def test_a_run_records_its_release_and_the_facts_that_the_page_has():
    now = facts()
    assert now["release"] == VERSION
    assert list(now) == [row["run"] for row in rows_of(Page(PAGE).read(MACHINE))]


def test_the_readme_has_the_figures_of_the_manual():
    figures = block((ROOT / "README.md").read_text(), readme.BLOCK)
    assert figures == readme.figures(PAGE.read_text())
    assert "one writer" in figures
    assert "scan of single appends" in figures
    assert figures.count("failover") == 1


@pytest.mark.parametrize(
    ("share", "words"), [("1.00", "about as fast"), ("0.93", "about as fast"), ("0.36", "64% slower")]
)
def test_the_readme_compares_lists_with_batches_in_words(share, words):
    rows = [("lists of 1000 `NewEvent`, eight in flight", share)]
    page = with_blocks(MACHINE, text=markdown_table(("run", "value"), list(FACTS.items())))
    page += with_blocks(
        "three-nodes", text=markdown_table(("workload", "rate, relative to `EventBatch`"), rows)
    )
    assert words in readme.figures(page)


def test_the_readme_prefers_the_replay_of_single_appends_and_has_the_replacement():
    rows = ("workload", "result", "cost"), ("one", "77 events/s", "x"), ("replacing a node", "9.5 s", "y")
    batches = with_blocks(MACHINE, text=markdown_table(("run", "value"), list(FACTS.items())))
    batches += with_blocks("subscriptions", text=views.subscriptions(REPLAY))
    replay, replacement = readme.figures(
        batches + with_blocks("replay", text=views.subscriptions(text_of(*rows)))
    ).splitlines()
    assert "single labelled appends at 77 events/s" in replay
    assert "9.5 s" in replacement
    (replay,) = readme.figures(batches + with_blocks("replay", text=command.PENDING)).splitlines()
    assert "batches at 123,000" in replay


def test_the_figures_of_the_readme_name_their_machine(tmp_path):
    page, recorded = Page(tmp_path / "page.md"), FACTS | {"software": "CPython 3.11.1"}
    page.path.write_text(with_blocks(MACHINE, "peers", "subscriptions", text=views.subscriptions(REPLAY)))
    page.record(recorded)
    machine, replay = readme.figures(page.path.read_text()).split("\n\n")
    assert machine == f"Machine: Z80. Software: CPython 3.11.1. Disk: {FACTS['disk']}."
    assert "Z80" not in replay
    page.write("peers", *page.differences(recorded | {"processor": "6502 @ 1.0MHz", "disk": "ext4"}))
    machine, replay = readme.figures(page.path.read_text()).split("\n\n")
    assert machine == "Machine: 6502 @ 1.0MHz. Software: CPython 3.11.1. Disk: ext4."
    assert "Z80" in replay


@pytest.mark.parametrize(
    ("rates", "sentence"),
    [
        (("900", "1,000"), "every other system is faster"),
        (("900", "700"), "A is faster"),
        (("700", "-"), ""),
    ],
)
def test_the_readme_says_who_is_ahead_with_one_writer(rates, sentence):
    workloads = ("one writer (appends/s)", "64 writers (appends/s)", "batches of 1000 (events/s)")
    workloads += ("scan of single appends (events/s)",)
    rows = [(name, "**800** (1 to 2,000)", *rates) for name in workloads]
    table = markdown_table(("workload", "allsource", "A", "B"), rows)
    figures = readme.figures(with_blocks("peers", text=table))
    assert sentence in figures
    assert ("faster" in figures) == bool(sentence)


@pytest.mark.parametrize("size", ["quick", "usual", "long"])
@pytest.mark.parametrize("name", SECTIONS)
def test_each_benchmark_accepts_its_options(name, size, monkeypatch):
    monkeypatch.setattr(shared, "run_loop", lambda started: started.close())
    program, *words = shlex.split(f"{SECTIONS[name].command} {getattr(SECTIONS[name], size)}")
    if program == "allsource":
        monkeypatch.chdir(ROOT)
        cli.get_command(None, words[0]).make_context(program, words[1:])
    else:
        main = bench.main if program == "scripts/bench.py" else partial(shared.command_line, peers.run)
        assert main(words) == 0


def test_a_baseline_that_another_section_measures_is_shown_as_a_ratio():
    output = text_of(
        ("store", "appends", "per second", "of plain"),
        ("allsource", "plain", "2,000", "1.00"),
        ("other", "with a label", "800", "0.90"),
    )
    assert [list(row.values()) for row in rows_of(views.conditions(output))] == [
        ["other", "with a label", "0.90", "0.40"]
    ]


def test_the_readme_keeps_the_weaker_systems_apart_and_qualifies_kafka():
    def figures(*weaker: tuple[str, int]) -> str:
        results = [
            Results(name, "", {key: [rate] for key in WORKLOADS}, syncs_on_majority=rate == 1)
            for name, rate in [("allsource", 1), ("Kafka", 1), *weaker]
        ]
        return readme.figures(with_blocks("peers", text=section(results, "run")))

    text = figures(("Kafka, no fsync", 9), ("Redis", 2), ("Redis, other", 3))
    stronger, weaker = tables(text)
    assert weaker == [
        {"three servers": row["three servers"], "Kafka": "9", "Redis": "3"} for row in stronger
    ]
    assert "understates" in text
    assert len(tables(figures())) == 1
    assert "understates" in figures()


class Manual:
    """A page of two sections, and the results that their commands will give."""

    def __init__(self, directory: Path) -> None:
        self.page, self.readme = Page(directory / "docs/performance.md"), directory / "README.md"
        self.page.path.parent.mkdir()
        self.page.path.write_text(with_blocks(MACHINE, "subscriptions", "other"))
        self.readme.write_text(with_blocks(readme.BLOCK))
        self.results = {"first": (REPLAY, ""), "second": (REPLAY, "")}
        self.missing: list[str] = []
        self.facts = dict(FACTS)
        self.run = partial(command.run, only=("subscriptions", "other"), into=str(directory))

    async def execute(self, line: str, limit_s: float) -> tuple[str, str]:
        if (result := self.results[line.split()[0]]) is None:
            raise asyncio.CancelledError
        return result


@pytest.fixture
def manual(tmp_path, monkeypatch):
    made = Manual(tmp_path)
    sections = {
        "subscriptions": Section("first", views.subscriptions, "--usual", "--quick"),
        "other": Section("second", views.subscriptions, "", "", lacks=lambda: list(made.missing)),
    }
    monkeypatch.setattr(command, "SECTIONS", sections)
    monkeypatch.setattr(command, "execute", made.execute)
    monkeypatch.setattr(command, "facts", lambda: made.facts)
    monkeypatch.setattr(command.loading, "usable", lambda: True)
    return made


async def test_a_run_writes_the_machine_once_and_each_command_with_its_table(manual):
    assert await manual.run() == 0
    page = manual.page.path.read_text()
    assert (page.count("Z80"), page.count("prose"), page.count("old")) == (1, 3, 0)
    assert "first --usual" in manual.page.read("subscriptions")
    assert "| replay | 123,000 events/s | 2 µs |" in manual.page.read("subscriptions")
    assert "123,000 events/s" in manual.readme.read_text()


async def test_a_section_is_written_to_the_page_that_has_its_block(manual):
    details = manual.page.path.parent / "reference/benchmarks.md"
    details.parent.mkdir()
    details.write_text(with_blocks("other"))
    manual.page.path.write_text(with_blocks(MACHINE, "subscriptions"))
    assert await manual.run() == 0
    assert "123,000" in block(details.read_text(), "other")
    assert "second" not in manual.page.path.read_text()
    assert "123,000 events/s" in manual.readme.read_text()


@pytest.mark.parametrize("result", [("", "it failed"), ("", ""), ("a  b\n1  2\n", "")])
async def test_a_failed_section_loses_its_figures_and_the_run_goes_on(manual, result, capsys):
    await manual.run()
    manual.results["first"] = result
    assert await manual.run() == 1
    assert manual.page.read("subscriptions").startswith("**Not measured:**")
    assert "123,000" not in manual.page.read("subscriptions") + manual.readme.read_text()
    assert "123,000" in manual.page.read("other")
    assert "--only subscriptions\n" in capsys.readouterr().err


async def test_a_null_figure_fails_only_its_section(manual):
    command.SECTIONS["subscriptions"] = Section("first", views.growth, "", "")
    manual.results["first"] = '{"growth": [{"events": 1, "append_server_cpu_s_per_1000": null}]}', ""
    assert await manual.run() == 1
    assert "123,000" in manual.page.read("other")


async def test_a_missing_peer_and_a_bad_status_stand_beside_the_figures(manual):
    manual.missing, manual.results["second"] = ["no Redis"], (REPLAY, "status 1")
    assert await manual.run() == 1
    assert all(text in manual.page.read("other") for text in ("123,000", "no Redis", "status 1"))


async def test_an_interrupted_run_keeps_what_it_finished_and_no_old_table(manual):
    manual.results["second"] = None
    with pytest.raises(asyncio.CancelledError):
        await manual.run()
    assert "123,000" in manual.page.read("subscriptions")
    assert manual.page.read("other") == command.PENDING


@pytest.mark.parametrize(
    ("change", "remark"),
    [({"disk": "ext4; fdatasync of 4 KiB 2 ms"}, ""), ({"release": "0.2.0"}, "Release: 0.2.0.")],
)
async def test_a_section_that_is_redone_names_what_differs_from_the_recorded_run(manual, change, remark):
    await manual.run()
    before = manual.page.path.read_text()
    manual.facts |= change
    assert await manual.run(only=["other"]) == 0
    paragraph = f"\n\nMeasured in a separate run. {remark}" if remark else ""
    assert manual.page.path.read_text() == replace_block(
        before, "other", block(before, "other") + paragraph
    )


async def test_a_run_in_parts_states_one_machine(manual):
    await manual.run()
    manual.facts["processor"] = "6502"
    assert await manual.run(only=["other"], begin=True) == 0
    assert manual.page.read("subscriptions") == command.PENDING
    assert await manual.run(only=["subscriptions"]) == 0
    page = manual.page.path.read_text()
    assert (page.count("6502"), page.count("Z80"), page.count("123,000")) == (1, 0, 2)


async def test_pure_nodes_and_missing_markers_are_refused_before_the_page_changes(manual, monkeypatch):
    manual.page.path.write_text(before := with_blocks(MACHINE, "subscriptions"))
    with pytest.raises(SystemExit, match="begin: other"):
        await manual.run()
    monkeypatch.setattr(command.loading, "usable", lambda: None)
    with pytest.raises(SystemExit, match="scripts/compile"):
        await manual.run(only=["subscriptions"])
    assert manual.page.path.read_text() == before


@pytest.mark.process
async def test_a_command_gets_its_variables_and_reports_its_status(tmp_path):
    script = tmp_path / "script.py"
    script.write_text("import os, sys; print(os.environ['A'], *sys.argv[1:]); sys.exit(3)")
    output, problem = await command.execute(f"A=b {script} c=d", 200)
    assert (output, problem[-1]) == ("b c=d\n", "3")


@pytest.mark.process
async def test_a_command_that_hangs_is_stopped(tmp_path, monkeypatch):
    monkeypatch.setattr(command, "_CLEAN_UP_S", 0.2)
    script = tmp_path / "script.py"
    script.write_text("import time; time.sleep(200)")
    assert "did not finish" in (await command.execute(str(script), 0.1))[1]
