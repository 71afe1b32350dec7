"""What the commands say and do while a cluster moves to TLS and users."""

import asyncio
from pathlib import Path
from typing import Any

import pytest
import structlog
import yaml

from allsource.cli.control.cluster import write_config
from allsource.cli.control.status import ClusterStatus
from allsource.cli.launch.supervisor import Child
from allsource.cli.launch.watch import Unlaunched
from allsource.cli.nodes.configure import _warnings
from allsource.cli.nodes.member_views import ask_members
from allsource.cli.nodes.status import RECENT_S, NodeSecurity, next_steps
from allsource.cli.web import PLAIN, trust_of, web_of
from allsource.config.load import ConfigFault, load_settings
from allsource.node.running import start_node
from tests.cluster.certificates import CLUSTER, CertificateAuthorities
from tests.waiting import until

SECRET = "a secret for these tests"
FILES = {"cert": "n.pem", "key": "n.key", "peer_ca": "ca.pem"}


def config_in(directory: Path, **settings: Any) -> Path:
    return write_config(directory, ["n1"], cluster_name=CLUSTER, secret=SECRET, **settings)


def seen(kind: str, quiet_s: int) -> dict[str, Any]:
    return {"kind": kind, "open": 0, "total": 1, "quiet_s": quiet_s, "sources": ["10.0.0.1"]}


@pytest.mark.parametrize(
    ("other", "verdicts"),
    [
        (NodeSecurity("n2", "prefer", "optional"), ["next", "next"]),
        (NodeSecurity("n2", "prefer", "optional", [seen("plain_peer", RECENT_S)]), ["next", "next"]),
        (NodeSecurity("n2", "prefer", "optional", [seen("plain_native", 0)]), ["wait", "next"]),
        (NodeSecurity("n2", "prefer", "optional", [seen("anonymous_http", 5)]), ["next", "wait"]),
        (NodeSecurity("n2", "allow", "optional"), ["wait"]),
        (NodeSecurity("n2", "prefer", "optional", error="no role"), ["wait"]),
    ],
)
def test_the_next_step_depends_on_every_node(other: NodeSecurity, verdicts: list[str]) -> None:
    steps = next_steps([NodeSecurity("n1", "prefer", "optional"), other])
    assert [step.partition(":")[0] for step in steps] == verdicts


@pytest.mark.parametrize(
    ("settings", "is_optional"),
    [
        ({"tls": {**FILES, "mode": "allow"}, "auth": {"users_file": "u"}}, True),
        ({"tls": {**FILES, "mode": "prefer"}, "auth": {"users_file": "u"}}, True),
        ({"tls": FILES, "auth": {"users_file": "u", "anonymous": "allow"}}, True),
        ({"tls": {**FILES, "mode": "require"}, "auth": {"users_file": "u", "anonymous": "refuse"}}, False),
    ],
)
def test_a_transitional_mode_is_reported_and_counts_as_insecure(tmp_path, settings, is_optional) -> None:
    file = config_in(tmp_path, **settings)
    assert any("TRANSITIONAL" in one for one in _warnings(load_settings(file), file)) == is_optional
    load_settings(config_in(tmp_path, listen="0.0.0.0", insecure=is_optional, **settings))
    if is_optional:
        with pytest.raises(ConfigFault) as caught:
            load_settings(config_in(tmp_path, listen="0.0.0.0", **settings))
        assert [fault.key for fault in caught.value.faults] == ["insecure"]


def test_a_mode_without_its_files_is_an_error(tmp_path) -> None:
    """Otherwise the file would say that something is required although it is off."""
    with pytest.raises(ConfigFault, match="missing"):
        load_settings(config_in(tmp_path, tls={"mode": "require"}))


async def test_a_running_launch_follows_the_tls_mode(tmp_path) -> None:
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    files = dict(
        zip(FILES, map(str, CertificateAuthorities(tmp_path / "papers").files("n1")), strict=False)
    )
    file = config_in(tmp_path, tls={**files, "mode": "allow"}, partitions=1)
    settings = load_settings(file)
    assert trust_of(settings) is None
    node = await start_node(settings, "n1", structlog.get_logger())
    status = ClusterStatus.read(node.parts.participation.view.describe())
    others = Unlaunched([Child(Stub(), "", "", status=status)], PLAIN, file)
    watching = asyncio.create_task(others.watch())

    def is_reached_by(scheme: str) -> bool:
        return any(one.is_ready and one.http.startswith(f"{scheme}://") for one in others.samples)

    try:
        await until(lambda: is_reached_by("http"))
        values = yaml.safe_load(file.read_text())
        file.write_text("half a: [file")
        others.samples = []
        await until(lambda: is_reached_by("http"))
        file.write_text(yaml.safe_dump({**values, "tls": {**files, "mode": "prefer"}}))
        await until(lambda: is_reached_by("https"))
    finally:
        watching.cancel()
        await asyncio.gather(watching, return_exceptions=True)
        await node.stop()
    [silent] = await ask_members(web_of(settings), status.nodes, 60)
    assert silent.error


class Stub:
    node_id = "n0"
