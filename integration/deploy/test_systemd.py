"""The unit file: systemd's own checks, and its command line on a read-only file system."""

import configparser
import shlex
import sys
from pathlib import Path

import pytest

from integration.deploy.containers import IMAGE, Network, Spec
from integration.deploy.tools import DEPLOY, attempt, output, run, tool, wait_for

UNIT = DEPLOY / "systemd/allsource.service"


def test_systemd_accepts_the_unit_and_rates_it_as_hardened(tmp_path: Path) -> None:
    unit = tmp_path / UNIT.name  # `verify` requires the program to exist
    unit.write_text(UNIT.read_text().replace("/opt/allsource", sys.prefix))
    done = attempt(tool("systemd-analyze"), "verify", unit, *UNIT.parent.glob("allsource-backup.*"))
    output(done)
    assert "allsource" not in done.stderr  # an unknown setting is only a warning
    run(tool("systemd-analyze"), "security", "--offline=true", "--threshold=20", unit)


def test_the_end_of_one_node_does_not_stop_the_others() -> None:
    assert {"OOMPolicy=continue", "KillMode=mixed"} <= set(UNIT.read_text().splitlines())


@pytest.mark.parametrize("options", [[], ["--processes", "2"]], ids=["one node", "two processes"])
def test_the_command_line_runs_a_file_from_init(network: Network, options: list[str]) -> None:
    unit = configparser.ConfigParser(interpolation=None)
    unit.read(UNIT)
    service = unit["Service"]
    variable, _, config = service["Environment"].split()[0].partition("=")
    state, etc = f"/var/lib/{service['StateDirectory'].split()[0]}", network.directory / "etc"
    run(sys.executable, "-m", "allsource", "init", etc, "--hosts", "db1.example", *options)
    (etc / "data").symlink_to(state)
    run("chown", "-R", "-h", "999:999", etc)
    command = service["ExecStart"].split()
    mounts = {str(Path(config).parent): etc}
    node = network.start(Spec("db1", {variable: config}, mounts, state, command, uid=999, gid=999))
    network.publish({"db1.example": node.address})
    wait_for(node.is_healthy, "a ready node")
    output(node.exec(*shlex.split(service["ExecReload"].replace("${MAINPID}", "1"))))
    output(node.exec("allsource", "append", "order-1", "1"))
    assert output(node.exec(*IMAGE.health_check)).count('"ready"') == (2 if options else 1)
    assert node.stop() == 0
