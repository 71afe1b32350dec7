"""The Helm chart: what it renders and what it rejects. `test_kubernetes` runs it."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import yaml

from integration.deploy.chart import (
    CHART,
    EVERYTHING,
    INSECURE,
    SECURE,
    options,
    render,
    template,
)
from integration.deploy.tools import run, tool


@pytest.mark.parametrize("values", [INSECURE, SECURE, EVERYTHING], ids=["insecure", "secure", "everything"])
def test_the_chart_passes_lint(values: tuple[str, ...]) -> None:
    assert "0 chart(s) failed" in run(tool("helm"), "lint", "--strict", CHART, *options(*values))


@pytest.mark.parametrize(
    ("values", "named"),
    [
        (("insecure=true",), "image.repository"),
        (SECURE[:2], "users.existingSecret"),
        ((*INSECURE, "replicas=0"), "replicas"),
        ((*INSECURE, "replicas=65"), "replicas"),
        ((*INSECURE, "replicaCount=3"), "replicaCount"),
        ((*INSECURE, "zones={a,b}"), "zones"),
        ((*INSECURE, "zones={a,b,c/d}"), "zones"),
        ((*INSECURE, "config.secret=in-plain-text"), "existingSecret"),
        ((*INSECURE, "config.http.allowed_hosts=a"), "allowedHosts"),
    ],
)
def test_wrong_values_are_rejected(values: tuple[str, ...], named: str) -> None:
    done = template(*values)
    assert done.returncode != 0
    assert named in done.stderr


def test_settings_restart_the_pods_and_replicas_do_not() -> None:
    def pod(*values: str) -> object:
        return render(*INSECURE, *values)["StatefulSet", "allsource"]["spec"]["template"]

    assert pod() == pod("replicas=5") != pod("config.suspicion_timeout=2s")


def test_the_grace_period_covers_the_hook_but_does_not_delay_the_restart_of_a_hung_node() -> None:
    objects = render(*INSECURE, "shutdown.waitSeconds=600", "shutdown.delaySeconds=0")
    pod = objects["StatefulSet", "allsource"]["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    assert container["lifecycle"]["preStop"]["exec"]["command"][-2:] == ["600", "0"]
    assert pod["terminationGracePeriodSeconds"] == 630
    assert container["livenessProbe"]["terminationGracePeriodSeconds"] == 30


def test_a_long_release_name_and_large_numbers_make_a_valid_config(tmp_path: Path) -> None:
    values = tmp_path / "values.yaml"  # Helm reads the numbers of a file as floats
    values.write_text("replicas: 15\nconfig: {limits: {queue_capacity: 2000000}}")
    text = run(tool("helm"), "template", "r" * 53, CHART, "-f", values, *options(*INSECURE))
    (config,) = (one for one in yaml.safe_load_all(text) if one["kind"] == "ConfigMap")
    (tmp_path / "allsource.yaml").write_text(config["data"]["allsource.yaml"])
    env = {**os.environ, "ALLSOURCE_CLUSTER_SECRET": "a-secret-for-this-test"}
    assert "2000000" in run(
        sys.executable, "-m", "allsource", "config", "check", tmp_path / "allsource.yaml", env=env
    )


@pytest.mark.parametrize(
    ("responses", "seconds", "fails"),
    [
        ([200], 5, False),
        ([404], 5, False),  # a node of 0.3
        ([503, 503, 200], 7, False),
        ([TimeoutError(), TimeoutError(), 503, TimeoutError(), 200], 9, False),
        ([TimeoutError()] * 3, 8, False),
        ([503, ConnectionRefusedError()], 1, False),
        ([503] * 11, 15, True),
    ],
)
def test_the_hook_waits_only_while_that_helps(responses: list, seconds: int, *, fails: bool) -> None:
    """The hook may wait for 10 seconds, and then delays by 5. Its clock is simulated."""
    hook: dict = {"__name__": "hook"}
    exec((CHART / "files/pre_stop.py").read_text(), hook)  # an import would leave bytecode in the chart
    slept: list[float] = []
    hook["time"] = SimpleNamespace(sleep=slept.append, monotonic=lambda: sum(slept))
    hook["ask"] = Mock(side_effect=responses)
    failure = hook["main"]("HTTP", "127.0.0.1", 10, 5)
    assert (hook["ask"].call_count, sum(slept), bool(failure)) == (len(responses), seconds, fails)
