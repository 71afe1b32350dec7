"""The guides to applications, schema changes and tracing: their programs run as shown."""

import ast
import os
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from tests.examples import README, fenced, page

pytestmark = pytest.mark.process

BOOKING = README.parent / "examples" / "booking"
GUIDES = ("schema-changes", "tracing")
PAGE = "".join(page(f"guides/{name}") for name in GUIDES)


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """The page's files, keyed by the name in their first line."""
    for block in fenced(PAGE, "python"):
        ast.parse(block)
        if block.startswith("# "):
            (tmp_path / block.partition("\n")[0].removeprefix("# ")).write_text(block)
    return tmp_path


def run(project: Path, *arguments: str) -> str:
    alone = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(
        [sys.executable, *arguments], cwd=project, env=alone, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.parametrize("name", ["strict.py", "prices.py", "traced.py"])
def test_the_programs_run(project: Path, name: str) -> None:
    run(project, name)


def test_the_recipes_are_code_of_the_booking_service() -> None:
    source = "".join(path.read_text() for path in BOOKING.glob("*.py"))
    recipes = fenced(page("guides/applications"), "python")
    assert recipes
    for recipe in recipes:
        assert any(textwrap.indent(recipe, " " * depth) in source for depth in (4, 8, 12)), recipe


def test_the_tests_of_the_booking_service_pass() -> None:
    assert "5 passed" in run(
        BOOKING, "-m", "pytest", "-p", "pytest_asyncio.plugin", "-p", "no:cacheprovider"
    )
