"""Selecting tests by changes, on a small checkout."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.changed import USERS_MAX, affected_modules
from tests.dependencies import Dependencies
from tests.support.checkout import ROOT, commit_all

LONG = "import pytest\npytestmark = pytest.mark.long\n"
TREE = {
    ".gitignore": "build\n__pycache__\n.*cache\n.hypothesis",
    "pytest.ini": "[pytest]\naddopts = --import-mode=importlib\npythonpath = .",
    "conftest.py": """
pytest_plugins = ["tests.tiers", "tests.changed"]
def pytest_runtest_call(item):
    with open("build/ran", "a") as file:
        file.write(item.name.removeprefix("test_") + " ")
""",
    "node/door/lock.py": "",
    "sdk/bell.py": "",
    "docs/guides/labels.md": "",
    "tests/inner.py": "PATCHED = 'allsource.bell.Bell.ring'",
    "tests/outer.py": "from tests import (\ninner)\nclass Contract:\n def test_contract(self): ...",
    "tests/test_user.py": f"{LONG}from tests.outer import Contract\nclass TestIt(Contract): ...",
    "tests/test_reader.py": f'{LONG}def test_reader(): "docs/guides/labels.md"',
    "tests/test_plain.py": "def test_first(): ...\ndef test_second(): ...",
    "tests/node/conftest.py": "",
    "tests/node/test_mirror.py": f"{LONG}def test_mirror(): ...",
    "tests/simulation/test_seed.py": f"{LONG}def test_seed(): ...",
}


@pytest.fixture
def root(tmp_path: Path) -> Path:
    for name, text in TREE.items():
        add(tmp_path / name, text)
    (tmp_path / "build").mkdir()
    commit_all(tmp_path)
    return tmp_path


def add(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a") as file:
        file.write(f"{text}\n")


def run(root: Path, *options: str) -> set[str]:
    """The tests that pytest runs."""
    (root / "build/ran").write_text("")
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": str(ROOT)}
    subprocess.check_call([sys.executable, "-B", "-m", "pytest", *options], cwd=root, env=environment)
    return set((root / "build/ran").read_text().split())


def short(modules) -> set[str]:
    return {Path(module).stem.removeprefix("test_") for module in modules}


@pytest.mark.parametrize(
    ("file", "affected"),
    [
        ("tests/test_plain.py", {"plain"}),
        ("tests/inner.py", {"user"}),
        ("tests/node/conftest.py", {"mirror"}),
        ("docs/guides/labels.md", {"reader"}),
        ("node/door/lock.py", {"mirror"}),
        ("sdk/bell.py", {"user"}),
        ("pytest.ini", set()),
    ],
)
def test_what_a_change_selects(root: Path, file: str, affected) -> None:
    assert short(affected_modules(Dependencies(root), [file])) == affected


@pytest.mark.parametrize(
    ("file", "module", "source"),
    [
        ("clients/typescript/src/api.ts", "integration/test_typescript_client.py", ""),
        ("cli/drill/page/chart.py", "integration/test_drill.py", ""),
        ("examples/toy/orders/views.py", "tests/test_other.py", 'ROOT / "examples" / "toy"'),
        ("docs/guides/timers.md", "tests/test_other.py", 'page(f"guides/{name}")'),
        ("docs/guides/timers.md", "tests/test_other.py", "map(page, names)"),
    ],
)
def test_a_change_selects_the_modules_that_name_only_its_folder(root: Path, file, module, source) -> None:
    add(root / module, source)
    graph = Dependencies(root)
    assert affected_modules(graph, [file]) == {module}
    assert not affected_modules(graph, ["examples/type/views.py"])


@pytest.mark.parametrize(
    ("file", "selected"),
    [
        ("cli/recovery/restore.py", {"restore"}),
        ("scripts/lib.sh", {"scripts"}),
        ("scripts/generators/reader.py", {"scripts", "reader"}),
        ("examples/restore.yaml", set()),
        ("tests/support/restore.py", set()),
    ],
)
def test_a_change_selects_the_modules_that_are_named_after_it(root: Path, file, selected) -> None:
    add(root / "integration/test_restore.py", "")
    add(root / "tests/test_scripts.py", "")
    assert short(affected_modules(Dependencies(root), [file])) == selected


def test_a_widely_imported_file_selects_only_the_modules_that_name_its_path(root: Path) -> None:
    for number in range(USERS_MAX):
        add(root / f"tests/test_{number}.py", "import allsource.bell")
    add(root / "tests/test_editor.py", '"sdk/bell.py"')
    assert short(affected_modules(Dependencies(root), ["sdk/bell.py"])) == {"editor"}


@pytest.mark.process
def test_changes_add_their_modules_to_the_unmarked_tests_and_the_simulation(root: Path) -> None:
    add(root / "node/door/new.py", "")
    assert run(root, "--affected=HEAD") == {"first", "second", "seed", "mirror"}
    assert run(root, "--edited=HEAD") == set()


@pytest.mark.process
def test_only_new_and_changed_functions_are_repeated(root: Path) -> None:
    add(root / "tests/test_plain.py", "def test_second(): pass")
    add(root / "tests/outer.py", " def test_inherited(self): ...")
    add(root / "tests/test_new.py", "def test_new(): ...")
    assert run(root, "--edited=HEAD") == {"second", "inherited", "new"}
