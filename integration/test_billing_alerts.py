"""A real Prometheus scrapes the worker of examples/billing on one database, with the shipped rules."""

import re
import shutil
import subprocess
from contextlib import contextmanager, suppress
from uuid import UUID

import httpx
import pytest
import yaml

from allsource.cli.control.ports import free_ports
from integration.billing import PROJECT, Caller, Release, until
from integration.deploy.tools import DEPLOY, tied, tool
from integration.harness import DEADLINE_S
from tests.examples import replaced

BROKEN_RENEWALS = {"attempts=20": "attempts=1", "since or event.timestamp": "event.misspelled"}


@contextmanager
def prometheus(directory, port, worker_port):
    """The expressions are the shipped ones. Only their waits and steps shrink to a second."""
    rules = re.sub(r"for: \w+", "for: 1s", (DEPLOY / "prometheus/alerts.yaml").read_text())
    (directory / "rules.yaml").write_text(rules.replace(":15s]", ":1s]"))
    job = {"job_name": "billing", "static_configs": [{"targets": [f"127.0.0.1:{worker_port}"]}]}
    intervals = {"scrape_interval": "1s", "evaluation_interval": "1s"}
    config = {"global": intervals, "rule_files": ["rules.yaml"], "scrape_configs": [job]}
    (directory / "config.yaml").write_text(yaml.safe_dump(config))
    options = (
        "--config.file=config.yaml",
        "--storage.tsdb.path=data",
        f"--web.listen-address=127.0.0.1:{port}",
    )
    with subprocess.Popen(tied(tool("prometheus"), *options), cwd=directory) as process:
        try:
            yield
        finally:
            process.kill()


@pytest.mark.timeout(600)
def test_a_broken_handler_and_a_dead_worker_each_raise_an_alert(server, tmp_path):
    port, worker_port = free_ports(2)
    project = shutil.copytree(PROJECT, tmp_path / "broken")
    (project / "handlers.py").write_text(replaced((project / "handlers.py").read_text(), BROKEN_RENEWALS))
    with (
        prometheus(tmp_path, port, worker_port),
        Release(None, server, tmp_path, project) as release,
        httpx.Client(trust_env=False, timeout=DEADLINE_S) as http,
    ):

        def labels_of(query):
            with suppress(httpx.HTTPError):  # Prometheus is starting
                response = http.get(f"http://127.0.0.1:{port}/api/v1/query", params={"query": query})
                return [each["metric"] for each in response.raise_for_status().json()["data"]["result"]]
            return []

        def firing():
            return {
                each["alertname"]: each.get("group") for each in labels_of('ALERTS{alertstate="firing"}')
            }

        release.run("alembic", "upgrade", "head")
        release.start("worker", options=["--health", str(worker_port)])
        release.start("api")
        until(lambda: labels_of("allsource_outbox_rows unless on () ALERTS"), "a report without alerts")

        caller, customer = Caller(http, release.url), f"/customers/{UUID(int=1)}"
        caller.send("PUT", customer, {"email": "ada@example.com"})
        caller.send("POST", f"{customer}/subscriptions", {"plan": "basic"})
        until(lambda: firing() == {"AllsourceConsumerGroupParkedEvents": "renewals"}, "the group's alert")

        release.kill("worker")
        until(lambda: "AllsourceNoWorkerReports" in firing(), "the alert about the worker")
