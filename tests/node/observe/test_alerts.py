"""Checks the alert rules against a node's real metrics, and against the manual."""

import re

import pytest
import yaml

from tests.examples import page
from tests.node.observe.promql import grouped_by, metrics_in
from tests.support.dashboard import OF_THE_TARGET, PATH, ROOT, Labels, errors_of, shown

__all__ = ["shown"]

RULES = yaml.safe_load((ROOT / "deploy/prometheus/alerts.yaml").read_text())["groups"][0]["rules"]


@pytest.mark.completeness
def test_every_rule_uses_metrics_and_labels_that_are_exported(shown: Labels) -> None:
    series = {**shown, "up": OF_THE_TARGET, "ALERTS": {"alertname", "cluster", *OF_THE_TARGET}}
    for rule in RULES:
        assert list(errors_of(rule["alert"], rule["expr"], series)) == []
        labels = grouped_by(rule["expr"]) or set().union(
            *(series[name] for name in metrics_in(rule["expr"]))
        )
        assert set(re.findall(r"\$labels\.(\w+)", str(rule["annotations"]))) <= labels, rule["alert"]


@pytest.mark.completeness
def test_the_manual_lists_every_alert() -> None:
    assert set(re.findall(r"`(Allsource\w+)`", page("operating/monitoring"))) == {
        rule["alert"] for rule in RULES
    }


def test_deploy_has_the_packaged_dashboard_and_no_copy() -> None:
    assert (ROOT / "deploy/grafana/dashboard.json").resolve() == PATH


def test_the_chart_has_the_same_rules() -> None:
    source, copy = "deploy/prometheus/alerts.yaml", "deploy/helm/allsource/files/alerts.yaml"
    assert (ROOT / copy).read_text() == (ROOT / source).read_text(), f"run: cp {source} {copy}"
    assert not any(path.is_symlink() for path in (ROOT / "deploy/helm").rglob("*")), "users copy the chart"


def test_the_package_has_the_rules_of_deploy_and_no_copy() -> None:
    assert (ROOT / "config/prometheus-alerts.yml").resolve() == ROOT / "deploy/prometheus/alerts.yaml"
