"""The alert rules and the dashboard under promtool. tests/node/observe checks their metrics' names."""

import json
import re
from pathlib import Path
from string import Template

import pytest
import yaml

from integration.deploy.tools import DEPLOY, run, tool

RULES, CASES = DEPLOY / "prometheus/alerts.yaml", DEPLOY / "prometheus/alerts.test.yaml"


def test_promtool_accepts_the_rules() -> None:
    assert "SUCCESS" in run(tool("promtool"), "check", "rules", RULES)


def test_every_alert_fires_on_its_fault_and_none_on_a_healthy_node() -> None:
    assert "SUCCESS" in run(tool("promtool"), "test", "rules", CASES)
    (group,) = yaml.safe_load(RULES.read_text())["groups"]
    assert {rule["alert"] for rule in group["rules"]} == set(
        re.findall(r"\bAllsource\w+", CASES.read_text())
    )


def series_of(cluster: str, last_minutes: dict[str, int]) -> list[dict[str, str]]:
    """The metrics of nodes that die after these minutes. A node that is alone has no leaders."""
    series = []
    for node, last in last_minutes.items():
        peers = {peer: end for peer, end in last_minutes.items() if peer != node}
        values = {
            f'node_info{{cluster="{cluster}", node="{node}",': [1] * 60,
            'build_info{version="1", python="3",': [1] * 60,
            "ready{": [1] * 60,
            "partitions_unavailable{": [0 if minute < max(peers.values()) else 4 for minute in range(60)],
        }
        for peer, end in peers.items():
            values[f'peer_state{{peer="{peer}", state="up",'] = [int(minute < end) for minute in range(60)]
        for start, samples in values.items():
            text = " ".join(map(str, [*samples[:last], "stale"]))
            series.append({"series": f'allsource_{start} instance="{cluster}-{node}"}}', "values": text})
    return series


def dashboard_queries() -> dict[str, str]:
    """The first query of each panel, and the numbers of values that the variables offer."""
    dashboard = json.loads((DEPLOY / "grafana/dashboard.json").read_text())
    queries = {one["title"]: one["targets"][0]["expr"] for one in dashboard["panels"] if "targets" in one}
    variables = {one["name"]: one for one in dashboard["templating"]["list"]}
    for title, name in {"stores": "cluster", "choices": "node"}.items():
        queries[title] = f"count{variables[name]['definition'].removeprefix('query_result')}"
    return queries


def test_the_dashboard_follows_the_death_of_each_node_beside_a_healthy_cluster(tmp_path: Path) -> None:
    queries = dashboard_queries()
    queries["rows"], queries["rows up"] = f"count({queries['Nodes']})", f"sum({queries['Nodes']})"
    expected = {  # with 3, 2, 1 and 0 nodes; None means no data
        "choices": [3, 3, 3, 3],
        "rows": [3, 3, 3, 3],
        "rows up": [3, 2, 1, 0],
        "Nodes ready": [3, 2, 1, 0],
        "Nodes down": [0, 1, 2, None],
        "Partitions without a leader": [0, 0, 4, None],
        "Followers not replicating": [0, 0, 0, None],
    }
    variables = {"cluster": "shop", "node": "shop-n[123]", "__range": "30m"}
    checks = [
        {
            "expr": Template(queries[title]).substitute(variables),
            "eval_time": f"{minute}m",
            "exp_samples": [] if value is None else [{"labels": "{}", "value": value}],
        }
        for title, values in expected.items()
        for minute, value in zip((5, 11, 21, 31), values, strict=True)
    ]
    series = series_of("shop", {"n1": 30, "n2": 20, "n3": 10})
    series += series_of("staging", {"n1": 60, "n2": 60, "n3": 60, "n4": 60})
    case = {"interval": "1m", "input_series": series, "promql_expr_test": checks}
    (tmp_path / "test.yaml").write_text(yaml.safe_dump({"tests": [case]}))
    assert "SUCCESS" in run(tool("promtool"), "test", "rules", tmp_path / "test.yaml")


@pytest.mark.parametrize("processes", [["server"], ["worker"], ["server", "worker"]], ids="+".join)
def test_the_dashboard_shows_a_database_beside_a_cluster(tmp_path: Path, processes: list[str]) -> None:
    series = series_of("staging", {"n1": 60, "n2": 60})
    for kind in processes:
        labels = f'instance="{kind}", cluster="db", store="database"'
        series += [
            {"series": f"allsource_{kind}_info{{{labels}}}", "values": "1"},
            {"series": f'allsource_group_events_behind{{{labels}, group="mail"}}', "values": "7"},
            {"series": f"allsource_timers_late_seconds{{{labels}}}", "values": "90"},
        ]
    no_nodes = -1  # the panels show it as a text
    expected = {"stores": 2, "choices": len(processes), "Consumer group lag": 7, "Delay of timers": 90}
    expected |= dict.fromkeys(("Nodes ready", "Nodes down", "Partitions without a leader"), no_nodes)
    queries, variables = (
        dashboard_queries(),
        {"cluster": "db", "node": "|".join(processes), "__range": "30m"},
    )
    checks = [
        {
            "expr": f"sum({Template(queries[title]).substitute(variables)})",
            "exp_samples": [{"labels": "{}", "value": value}],
        }
        for title, value in expected.items()
    ]
    case = {"interval": "1m", "input_series": series, "promql_expr_test": checks}
    (tmp_path / "test.yaml").write_text(yaml.safe_dump({"tests": [case]}))
    assert "SUCCESS" in run(tool("promtool"), "test", "rules", tmp_path / "test.yaml")
