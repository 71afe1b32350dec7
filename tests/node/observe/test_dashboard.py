"""Checks the Grafana dashboard against a node's real metrics, so that renaming a metric cannot break it."""

import json
import re
import tomllib
from collections.abc import Iterator
from fnmatch import fnmatch
from typing import Any

import pytest

from tests.node.observe.promql import Use, grouped_by, labels_in, metrics_in
from tests.support.dashboard import PATH, ROOT, Labels, errors_of, shown

pytestmark = pytest.mark.long

__all__ = ["shown"]

DASHBOARD: dict[str, Any] = json.loads(PATH.read_text())
PANELS: list[dict[str, Any]] = [panel for panel in DASHBOARD["panels"] if panel["type"] != "row"]
VARIABLES: dict[str, dict[str, Any]] = {v["name"]: v for v in DASHBOARD["templating"]["list"]}


def targets() -> Iterator[tuple[str, dict[str, Any]]]:
    """Every query, with the name of its panel."""
    for panel in PANELS:
        yield from ((panel["title"], target) for target in panel["targets"])


def expressions() -> Iterator[tuple[str, str]]:
    """Every PromQL expression in the file, including those of variables, with its location."""
    yield from ((title, target["expr"]) for title, target in targets())
    for name, variable in VARIABLES.items():
        if variable["type"] == "query":
            query = variable["query"]["query"]
            yield f"${name}", re.fullmatch(r"(?:label_values|query_result)\((.*?)(?:, \w+)?\)", query)[1]  # type: ignore[index]


@pytest.mark.completeness
def test_every_query_uses_metrics_that_are_exported(shown: Labels) -> None:
    faults = [fault for where, text in expressions() for fault in errors_of(where, text, shown)]
    for title, target in targets():
        left = grouped_by(target["expr"])
        if left is None:
            left = set().union(*(shown.get(name, set()) for name in metrics_in(target["expr"])))
        legend = set(re.findall(r"\{\{(\w+)\}\}", target["legendFormat"]))
        faults += [f"{title}: the legend's {label} is not in the result" for label in sorted(legend - left)]
    for name, variable in VARIABLES.items():
        asked = re.fullmatch(r"label_values\((\w+).*, (\w+)\)", variable.get("definition", ""))
        if asked and asked[2] not in shown.get(asked[1], set()):
            faults.append(f"${name}: no label {asked[2]} on {asked[1]}")
    assert not faults, "\n".join(["", *faults])


@pytest.mark.completeness
def test_every_metric_is_on_the_dashboard(shown: Labels) -> None:
    """Metrics that are only for reference, or that duplicate others, are exempt."""
    used = set().union(*(metrics_in(text) for _, text in expressions()))
    not_shown = {
        name
        for name in shown.keys() - used
        if name.startswith("allsource_") and not name.endswith(("_sum", "_count"))
    }
    assert not_shown == {
        "allsource_storage_rocksdb_estimated_keys",
        "allsource_storage_rocksdb_sst_bytes",
        "allsource_storage_scrub_bytes_total",
        "allsource_storage_scrub_last_pass_timestamp_seconds",
    }


def test_no_query_mixes_clusters() -> None:
    """Each selector names the chosen nodes or cluster, or is joined by instance with one that does."""
    chosen = r'\w+\{[^}]*(?:instance=~"\$node"|cluster="\$cluster")[^}]*\}'
    joined = rf"\w+(?:\{{[^}}]*\}})? and on \(instance\) {chosen}|{chosen} \* on \(instance\) [^)]*\) \w+"
    for title, target in targets():
        assert metrics_in(re.sub(f"{joined}|{chosen}", "0", target["expr"])) == set(), title


def test_the_promql_reader_finds_metrics_and_labels() -> None:
    text = (
        'histogram_quantile(0.5, sum by (le, node) (rate(a_bucket{x=~"$y,{b}", z!="or"}[$__range])))'
        " / on (k) group_left (v) (b - 1) or vector(0)"
    )
    assert metrics_in(text) == {"a_bucket", "b"}
    only, both = frozenset(("a_bucket",)), frozenset(("a_bucket", "b"))
    assert set(labels_in(text)) == {
        *(Use(label, only) for label in ("x", "z", "le", "node")),
        Use("k", both),
        Use("v", both, any_of_them=True),
    }
    assert grouped_by(text) == {"le", "node"}
    assert grouped_by("rate(a[5m])") is None


def test_invalid_queries_are_detected() -> None:
    shown = {"a_total": {"reason"}}
    assert list(errors_of("p", "rate(a_total[5m])", shown)) == []
    assert list(errors_of("p", "rate(b_total[5m])", shown)) == ["p: no node shows b_total"]
    assert list(errors_of("p", "sum by (why) (a_total)", shown)) == ["p: no label why on a_total"]
    assert list(errors_of("p", 'a_total{why="x"}', shown)) == ["p: no label why on a_total"]


def test_the_dashboard_is_consistent() -> None:
    """Ids are unique, no panels overlap, and every variable that is used is defined."""
    ids = [panel["id"] for panel in DASHBOARD["panels"]]
    assert len(ids) == len(set(ids))
    taken: dict[tuple[int, int], str] = {}
    for panel in DASHBOARD["panels"]:
        at = panel["gridPos"]
        assert at["x"] + at["w"] <= 24, panel["title"]
        for x in range(at["x"], at["x"] + at["w"]):
            for y in range(at["y"], at["y"] + at["h"]):
                assert (x, y) not in taken, f"{panel['title']} covers {taken[x, y]}"
                taken[x, y] = panel["title"]
    used = set(re.findall(r"\$\{?(\w+)", PATH.read_text()))
    assert used - VARIABLES.keys() == {"__rate_interval", "__range", "__all"}
    assert VARIABLES.keys() - used == set()


def test_no_query_names_a_data_source_or_a_machine() -> None:
    for thing in (*PANELS, *(target for _, target in targets())):
        assert thing["datasource"] == {"type": "prometheus", "uid": "${datasource}"}
    assert not re.search(r"localhost|127\.0\.0\.1|https?:", PATH.read_text())


def test_the_dashboard_is_shipped() -> None:
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]
    assert any(fnmatch(PATH.name, pattern) for pattern in settings["package-data"]["allsource.config"])
