"""The alert rules and the dashboard under promtool. tests/node/observe checks their metrics' names."""

from __future__ import annotations

import json
import re
from pathlib import Path
from string import Template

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


def test_the_dashboard_follows_the_death_of_each_node_beside_a_healthy_cluster(tmp_path: Path) -> None:
    dashboard = json.loads((DEPLOY / "grafana/dashboard.json").read_text())
    first = {panel["title"]: panel["targets"][0] for panel in dashboard["panels"] if "targets" in panel}
    (variable,) = (one for one in dashboard["templating"]["list"] if one["name"] == "node")
    queries = {title: target["expr"] for title, target in first.items()}
    queries["choices"] = f"count{variable['definition'].removeprefix('query_result')}"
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
