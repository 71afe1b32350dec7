"""Compares the manual's tables of metrics and exit statuses with the code."""

import ast
import re
from pathlib import Path

import pytest

from allsource.cli.serve.status import SERVER_METRICS
from allsource.node.observe.metrics import LockFreeMetrics
from allsource.node.observe.prometheus import METRICS, STORAGE_METRICS, render
from tests.examples import page
from tests.node.observe.exposition import families_of

ROOT = Path(__file__).resolve().parents[3]


def wanted() -> list[str]:
    """The expected rows of the metrics table, which uses the help texts of `/metrics`."""
    body, _ = render(LockFreeMetrics(), (), dict.fromkeys(STORAGE_METRICS, 1))
    found = []
    for family in families_of(body.decode()).values():
        if family.name.startswith("allsource_"):
            suffix = {"counter": "_total", "info": "_info"}.get(family.type, "")
            found.append(f"| `{family.name}{suffix}` | {family.documentation} |")
    return sorted(found)


@pytest.mark.completeness
def test_the_page_has_every_metric_and_what_it_means() -> None:
    told = re.findall(
        r"^\| `allsource_.*\|$", page("reference/metrics").partition("## Servers")[0], re.MULTILINE
    )
    rows = wanted()
    lines = [f"missing: {row}" for row in rows if row not in told]
    lines += [f"no more: {row}" for row in told if row not in rows]
    assert not lines, "\n".join(["docs/reference/metrics.md:", *lines])


@pytest.mark.completeness
def test_the_page_has_every_metric_that_a_server_adds() -> None:
    section = page("reference/metrics").partition("## Servers")[2].partition("\n## ")[0]
    assert dict(re.findall(r"^\| `allsource_(\w+)` \| (.*) \|$", section, re.MULTILINE)) == {
        name: metric.text for name, metric in SERVER_METRICS.items() if metric is not METRICS.get(name)
    }


def statuses_in_the_code() -> set[int]:
    """Every constant that names an exit status, in any module."""
    found = {0}
    for path in [path for package in ("cli", "node", "cluster") for path in (ROOT / package).rglob("*.py")]:
        if not re.search("EXIT_|exit_code|DEFECT", source := path.read_text()):  # parsing takes long
            continue
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Assign) and isinstance(node.targets[0], ast.Name | ast.Tuple):
                names, values = [ast.unparse(one).strip("()") for one in (node.targets[0], node.value)]
                if names.startswith("EXIT_") or names in (
                    "exit_code",
                    "FAILED, USAGE, DEFECT, INTERRUPTED",
                ):
                    found |= set(map(int, values.split(", ")))
    return found


@pytest.mark.completeness
def test_the_page_has_every_exit_status() -> None:
    table = page("operating/troubleshooting").partition("| status |")[2].partition("\n\n")[0]
    assert set(map(int, re.findall(r"^\| (\d+) \|", table, re.MULTILINE))) == statuses_in_the_code()
