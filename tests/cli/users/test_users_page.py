"""The instructions in `docs/operating/users.md` work.

The page's commands run in order, against a node that has these users.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from allsource.config.load import load_settings
from allsource.node.admission.grants import NAMES_OF, ROLES
from allsource.testing.node import MemoryNode
from tests.examples import README, fenced, page, replaced
from tests.support.nodes import free_ports

ROOT = README.parent
TASKS, REFERENCE = page("operating/users"), page("reference/users")


def shell(lines: str, folder: Path) -> str:
    """The output of the commands. Each must succeed."""
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    done = subprocess.run(
        ["bash", "-euc", lines],
        cwd=folder,
        env={**os.environ, "PATH": path, "no_proxy": "*"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


@pytest.mark.process
def test_the_sections_can_be_followed(tmp_path: Path) -> None:
    (tmp_path / "config").mkdir()
    file = Path(shutil.copy(ROOT / "config/three-nodes.yaml", tmp_path / "config"))
    ports = free_ports(6)  # the commands look whether a node is running
    file.write_text(re.sub(r"(?<=port: )\d+", lambda _: str(ports.pop()), file.read_text()))
    declared, added, changed, used, *changes = fenced(TASKS, "sh")
    (lines,) = fenced(TASKS, "yaml")
    assert lines in shell(declared, tmp_path)
    file.write_text(re.sub(r"(?m)^auth:\n(  .*\n)+", lines, file.read_text()))
    shell(added + changed, tmp_path)
    users = Path(load_settings(file).auth.users_file)
    written = yaml.safe_load(re.sub("sha256:[0-9a-f]+", "sha256:...", users.read_text()))
    assert all(entry in written for entry in yaml.safe_load(fenced(REFERENCE, "yaml")[0]))
    with MemoryNode(users_file=users) as node:
        here = {"127.0.0.1:7101": node.address, "http://127.0.0.1:8101": node.http}
        assert '"total":42' in shell(replaced(used, here), tmp_path).replace(" ", "")
    shell("".join(changes), tmp_path)
    shop, orders, _ = yaml.safe_load(users.read_text())
    assert (shop["bytes"], orders["name"], len(orders["tokens"])) == ("20GiB", "orders", 1)


@pytest.mark.completeness
def test_the_table_has_every_role() -> None:
    section = REFERENCE.partition("\n## Roles and grants\n")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| `(\w+)` \|.*\|(.*)\|$", section, re.MULTILINE)
    assert {role: re.findall(r"`(\w+)`", names) for role, names in rows} == {
        role: list(NAMES_OF[role]) for role in ROLES
    }
