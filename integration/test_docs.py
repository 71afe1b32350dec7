"""Runs the commands in `docs/` in order, and compares their output with what the pages show."""

import json
import re
import shlex
from pathlib import Path
from typing import Any

import pytest
import yaml

from allsource.cli.control.cluster import ClusterProcess
from allsource.cli.control.ports import free_ports
from allsource.cli.targets import DEFAULT_CONFIG
from integration.harness import PATIENCE_S, Clusters, needs_curl, shell
from tests.examples import DOCS, README, commands, fenced, http_reference, page, replaced

ROOT = README.parent

VARIES = {"created_at", "id", "path", "size_bytes", "taken", "timestamp", "token", "updated_at"}
"""Response keys whose values differ on every run."""


# -- the HTTP API


def same(shown: Any, answered: Any, where: str = "") -> list[str]:
    """The differences between a response and the documented one, ignoring values that vary."""
    if isinstance(shown, dict) and isinstance(answered, dict):
        faults = [f"{where}: {sorted(shown)} are shown, {sorted(answered)} answered"]
        faults = faults if shown.keys() != answered.keys() else []
        both = shown.keys() & answered.keys() - VARIES
        return faults + [
            fault for key in both for fault in same(shown[key], answered[key], f"{where}.{key}")
        ]
    if isinstance(shown, list) and isinstance(answered, list) and len(shown) == len(answered):
        items = enumerate(zip(shown, answered, strict=True))
        return [fault for i, (one, other) in items for fault in same(one, other, f"{where}[{i}]")]
    return [] if shown == answered else [f"{where}: {shown!r} is shown, {answered!r} answered"]


@needs_curl
async def test_the_http_page_shows_the_actual_responses(clusters: Clusters, tmp_path: Path) -> None:
    text = http_reference() + page("guides/cloudevents") + page("reference/errors")
    cluster = await clusters.start(1, partitions=32)
    here = cluster.url("n1").removeprefix("http://")
    examples = re.findall(r"^```sh\n(.*?)^```\n(?:\n```json\n(.*?)^```$)?", text, re.MULTILINE | re.DOTALL)
    assert len(examples) == len(fenced(text, "sh"))
    assert sum(1 for _, shown in examples if shown) == len(fenced(text, "json"))
    for line, shown in examples:
        answered = json.loads(await shell(replaced(line, {"localhost:8101": here}), tmp_path))
        if shown:
            assert not same(json.loads(shown), answered), line


# -- operating/

RUN_IN_ORDER = (
    "operating/upgrades",
    "operating/backup-and-restore",
    "reference/checkpoints",
    "operating/move-a-cluster",
    "operating/import-files",
    "operating/membership",
    "operating/monitoring",
)
"""The pages whose `sh` blocks run here, one after the other, against one cluster."""

RUN_ELSEWHERE = ("audit", "deploy", "production", "tls", "users", "secure-running-cluster", "workers")
"""The pages whose `sh` blocks have tests of their own, most of them under `tests/node`."""

RUN_IN_PART = ("containers", "kubernetes", "systemd")
"""The pages whose commands need a container engine or systemd. `integration/deploy` runs what it can, and
each page says what that is."""


@pytest.mark.completeness
def test_every_operating_page_with_commands_is_run() -> None:
    pages = {path.stem for path in (DOCS / "operating").glob("*.md") if fenced(path.read_text(), "sh")}
    in_order = {name.removeprefix("operating/") for name in RUN_IN_ORDER if name.startswith("operating/")}
    assert pages == {*in_order, *RUN_ELSEWHERE, *RUN_IN_PART}


def copied(directory: Path) -> tuple[Path, dict[str, str]]:
    """A copy of the example config file in its own folder, on free ports, and the port mapping."""
    text = (ROOT / DEFAULT_CONFIG).read_text()
    nodes = yaml.safe_load(text)["nodes"]
    old = [str(node[key]) for node in nodes for key in ("port", "http_port")] + ["7104", "8104"]
    ports = dict(zip(old, map(str, free_ports(len(old))), strict=True))
    path = directory / DEFAULT_CONFIG
    path.parent.mkdir()
    path.touch(mode=0o600)
    path.write_text(re.sub("|".join(ports), lambda match: ports[match[0]], text))
    return path, ports


async def start(cluster: ClusterProcess, line: str) -> None:
    """Run the equivalent of `allsource node FILE --id ID` in the background."""
    node_id = shlex.split(line, comments=True)[-1]
    cluster.read_again()
    cluster.start(node_id)
    await cluster.settled()


@needs_curl
async def test_the_operating_pages_can_be_followed(clusters: Clusters, tmp_path: Path) -> None:
    config, ports = copied(tmp_path)
    cluster = await clusters.adopt(config)
    await cluster.start_all()
    told: dict[str, str] = {}
    text = "".join(map(page, RUN_IN_ORDER))
    for line in commands("".join(fenced(text, "sh"))):
        if line.startswith("allsource node "):
            await start(cluster, line)
            continue
        asked = re.sub("|".join(ports), lambda match: ports[match[0]], line)
        pid = str(cluster.nodes["n2"].pid) if "$N2" in line else ""
        told[line.partition("  ")[0]] = await shell(asked, tmp_path, N2=pid)
        if pid:
            await cluster.ended("n2", timeout_s=PATIENCE_S)
        if line.startswith("allsource cluster remove n4"):
            await cluster.ended("n4", timeout_s=PATIENCE_S)
            cluster.lose("n4")
    for command, words in SAID.items():
        assert words in told[command], told[command]


SAID = {
    "allsource cluster apply config/three-nodes.yaml --dry-run": "24 replicas to create",
    "allsource cluster status": "4 members",
    "allsource import events.jsonl.zst --new-times": "0 events imported",
    "allsource import tuesday.csv --stream account --type kind --id payment_no --skip-deleted": (
        "1 event imported, 1 was there already"
    ),
    "allsource drill stop-node --rounds 1": "PASSED: 1 round of stop-node on 3 nodes with rocksdb",
    "allsource verify --data-dir config/data/three-nodes/n1/checkpoints/monday": "all is well",
    "curl -s localhost:8101/metrics": "allsource_ready 1.0",
}
"""The expected output of some of the commands."""
