"""Follows the manual on a machine whose pid 1 is systemd. `guest.sh` has the steps and the checks.

The machine is User-mode Linux: a process with its own kernel and cgroups, and without a network device.
"""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from integration.deploy.tools import DEPLOY, ROOT, attempt, run, tied, tool

pytestmark = [pytest.mark.slow, pytest.mark.timeout(5400)]

TEST_UNIT = """
[Unit]
Wants=dbus.socket
FailureAction=poweroff-force
SuccessAction=poweroff-force

[Service]
Type=oneshot
ExecStart=mount --mkdir --types hostfs none /shared
ExecStart=sh -c 'bash /shared/guest.sh >/shared/output 2>&1'
"""


@pytest.fixture
def disk(base: Path, tmp_path: Path) -> Path:
    """A system with allsource in /opt/allsource."""
    root = tmp_path / "root"
    run("cp", "-a", base / "system", root, timeout=1200)
    for package in ("cli", "cluster", "common", "config", "node", "sdk", "storage"):
        shutil.copytree(
            ROOT / package, root / "src" / package, ignore=shutil.ignore_patterns("data", "built")
        )
    for file in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
        shutil.copy(ROOT / file, root / "src")
    install = "python -m venv /opt/allsource && /opt/allsource/bin/pip install /src"
    run(
        tool("chroot"),
        root,
        "sh",
        "-c",
        install,
        env={"PATH": "/usr/local/bin:/usr/bin"},
        umask=0o022,
        timeout=1200,
    )
    (root / "etc/hostname").write_text("db1\n")
    (root / "etc/hosts").write_text("127.0.0.1 localhost db1.example.com db1\n")
    (root / "etc/systemd/system/test.service").write_text(TEST_UNIT)
    run(tool("mkfs.ext4"), "-d", root, tmp_path / "disk", "8G", timeout=1200)
    shutil.rmtree(root)
    return tmp_path / "disk"


def test_an_operator_follows_the_manual(base: Path, disk: Path, tmp_path: Path) -> None:
    shared = tmp_path / "shared"
    shutil.copytree(DEPLOY / "systemd", shared / "units")
    shutil.copy(Path(__file__).with_name("guest.sh"), shared)
    blocks = re.findall(r"```sh\n(.*?)```", (ROOT / "docs/operating/systemd.md").read_text(), re.DOTALL)
    for name, block in zip(("install.sh", "backups.sh"), blocks, strict=True):
        (shared / name).write_text(block)
    (shared / "output").touch()

    devices = ["mem=2G", "uml_dir=.", f"ubd0={disk}", f"hostfs={shared}", "con=null", "con0=null,fd:1"]
    boot = ["root=/dev/ubda", "rw", "quiet", "init=/lib/systemd/systemd", "systemd.unit=test.service"]
    # The kernel signals its process group when it halts. The namespace ends its helpers after a timeout.
    isolated = [tool("unshare"), "--pid", "--kill-child", "--mount-proc", tool("tini"), "--"]
    command = tied(*isolated, base / "kernel/usr/bin/linux.uml", *devices, *boot)
    done = attempt(*command, cwd=tmp_path, stdin=subprocess.DEVNULL, start_new_session=True, timeout=2400)
    assert (shared / "passed").exists(), done.stdout + done.stderr + (shared / "output").read_text()
