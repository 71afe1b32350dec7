"""Checks queries of the dashboard and the alert rules against the metrics of a real node."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import aiohttp
import pytest
import structlog

from allsource.cli.serve.status import SERVER_METRICS
from allsource.config.schema import AuthSettings
from allsource.node.observe.prometheus import METRICS
from allsource.storage.model.events import NewEvent
from tests.node.observe.exposition import families_of
from tests.node.observe.promql import labels_in, metrics_in
from tests.node.users import write_users
from tests.support.nodes import Nodes, settings_in
from tests.support.worker_metrics import SCHEDULE_GAUGES, WORKER_GAUGES

ROOT = Path(__file__).resolve().parents[2]
PATH = ROOT / "config" / "grafana-dashboard.json"

OF_THE_TARGET = {"instance", "job"}
"""Labels that Prometheus itself gives each series."""

_LATE = ("held_events{group=", "unhandled_age_seconds{", "namespace_quota_bytes{")
"""Series that appear after some work in the background."""

Labels = dict[str, set[str]]
"""Label names by series name."""


@pytest.fixture(scope="module")
def shown(tmp_path_factory: pytest.TempPathFactory) -> Labels:
    """The series, with their labels, of a node that leads, follows and has served requests, and the
    gauges that servers and workers add."""
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    found: Labels = {}
    for family in families_of(asyncio.run(page_of_a_node(tmp_path_factory.mktemp("nodes")))).values():
        for sample in family.samples:
            found.setdefault(sample.name, set()).update(sample.labels, OF_THE_TARGET)
    of_servers = {
        f"allsource_{name}": metric.labels
        for name, metric in SERVER_METRICS.items()
        if metric is not METRICS.get(name)
    }
    for name, labels in (*of_servers.items(), *WORKER_GAUGES.items(), *SCHEDULE_GAUGES.items()):
        found.setdefault(name, set()).update(labels, OF_THE_TARGET)
    return found


async def page_of_a_node(directory: Path) -> str:
    """`/metrics` of one of three running nodes, as Prometheus receives it."""
    users = write_users(directory / "users.yaml", {"namespace": "s", "prefixes": ["s-"], "bytes": "1GiB"})
    settings = settings_in(directory, 3, auth=AuthSettings(users_file=str(users), anonymous="allow"))
    async with (
        Nodes(settings) as nodes,
        nodes.client() as client,
        aiohttp.ClientSession() as session,
    ):
        for number in range(16):
            await client.append(f"s-{number}", [NewEvent.json("T", number)])
            await client.read_stream(f"s-{number}")
        for number in range(8):  # one of them is coordinated by n1
            await client._access.beat(f"s-group-{number}", "a member")
            await client.group(f"s-group-{number}").resume()
        await client.group("paused").pause()
        await client.append("s-0", [NewEvent.json("T", 0)])
        await client.set_retention([{"prefix": "s-0", "max_count": 1}])
        url = f"http://127.0.0.1:{nodes.settings.node('n1').http_port}/metrics"
        async with asyncio.timeout(30):
            while True:
                async with session.get(url) as answer:
                    page = await answer.text()
                    if all(text in page for text in _LATE):
                        return page
                await asyncio.sleep(0.05)


def errors_of(where: str, expression: str, shown: Labels) -> Iterator[str]:
    """The metrics and labels that the expression uses but no node exports."""
    for name in sorted(metrics_in(expression) - shown.keys()):
        yield f"{where}: no node shows {name}"
    for use in labels_in(expression):
        have = [use.label in shown[name] for name in use.metrics if name in shown]
        if have and not (any(have) if use.any_of_them else all(have)):
            yield f"{where}: no label {use.label} on {', '.join(sorted(use.metrics))}"
