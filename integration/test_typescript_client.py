"""The TypeScript client's own checks and tests, its generated types, and its package."""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path

import pytest

from allsource.config.version import VERSION
from allsource.testing.node import MemoryNode
from scripts.typescript_types import TYPES, served_document, types
from tests.support.toolchains import node, run
from tests.support.typescript import CLIENT, new_project, run_npm

pytestmark = pytest.mark.tooling

TSC = CLIENT / "node_modules/typescript/bin/tsc"


def passed(report: str) -> int:
    """The number of tests that passed, from the report of Node's test runner."""
    (count,) = re.findall(r" pass (\d+)$", report, re.MULTILINE)
    return int(count)


def test_the_linter_the_compiler_and_the_unit_tests_pass() -> None:
    run_npm("run", "lint")
    assert passed(run_npm("test")) > 40


def test_the_client_works_with_a_node() -> None:
    with MemoryNode() as store:
        assert passed(run_npm("run", "test:live", ALLSOURCE_URLS=store.http)) > 10


def test_the_generated_types_are_current() -> None:
    run_npm("--version")  # installs the generator
    assert TYPES.read_text() == types(served_document(), node()), "run `npm run generate` in the client"


def test_a_changed_api_breaks_the_compilation(tmp_path: Path) -> None:
    run_npm("--version")
    shutil.copytree(CLIENT / "src", tmp_path / "src")
    (tmp_path / "node_modules").symlink_to(CLIENT / "node_modules")
    for name in ("package.json", "tsconfig.json"):
        shutil.copy(CLIENT / name, tmp_path)
    renamed = ("/v1/log", "cancel_timers", "as_of", "first_position", "tag_number", "forever")
    text = TYPES.read_text()
    for name in renamed:
        text = re.sub(rf"{name}\b", f"{name}_2", text)
    (tmp_path / "src/api.ts").write_text(text)
    errors = run("sh", "-c", '! "$@"', "sh", node(), TSC, "--noEmit", cwd=tmp_path)
    assert [name for name in renamed if not re.search(rf"{name}['\"]", errors)] == []


def test_the_package_has_its_licence_and_no_dependency(tmp_path_factory: pytest.TempPathFactory) -> None:
    modules = new_project(tmp_path_factory) / "node_modules"
    assert [path.name for path in modules.glob("[!.]*")] == ["allsource"]
    package = modules / "allsource"
    assert {path.name for path in package.iterdir()} == {
        "LICENSE",
        "README.md",
        "dist",
        "package.json",
        "src",
    }
    assert (package / "LICENSE").read_text() == (CLIENT.parents[1] / "LICENSE").read_text()
    assert json.loads((package / "package.json").read_text())["version"] == VERSION
    uses_node = [path.name for path in (package / "dist").glob("*.js") if '"node:' in path.read_text()]
    assert uses_node == ["node.js"], "everything else must load in a browser"
    assert '"resolved"' not in (CLIENT / "package-lock.json").read_text(), "it would pin a registry"
