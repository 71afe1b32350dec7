"""The alert rules under promtool. tests/node/observe/test_alerts.py compares them with a node's metrics."""

from __future__ import annotations

import re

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
