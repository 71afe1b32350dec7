"""The network for the tests that run containers, and the base system of the slow tests."""

import os
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from integration.deploy.containers import Network
from integration.deploy.tools import ROOT, TOOLS, run, unavailable


@pytest.fixture
def network(tmp_path: Path) -> Iterator[Network]:
    with closing(Network(tmp_path)) as network:
        network.open()
        yield network


@pytest.fixture
def base() -> Path:
    """The directory that `scripts/deploy-base` fills at its first run."""
    if os.geteuid() != 0 or not shutil.which("apt-get"):
        unavailable("the base system needs apt and root")
    run(ROOT / "scripts/deploy-base", timeout=1800)
    return TOOLS / "base"
