"""The selection of the quick tier, tested on a small tree of tests."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests import selections, tiers
from tests.support import samples

pytestmark = pytest.mark.process

IMPORTED = "\nopen('imported', 'a').write(__name__ + ' ')\n"
TREE = {
    "tests/test_mixed": """
@pytest.fixture
def postgres_server(): ...
@pytest.fixture
def url(postgres_server): ...
def test_plain(): ...
def test_with_a_server(url): ...
@pytest.mark.long
def test_long(): ...
""",
    "tests/test_marked": "pytestmark = pytest.mark.tooling\ndef test_tool(): ...",
    "tests/test_table": """
pytestmark = pytest.mark.long
@pytest.mark.completeness
def test_rows(): ...
@pytest.mark.smoke
def test_unlisted(): ...
""",
    "integration/test_cluster": "@pytest.mark.smoke\ndef test_smoke(): ...\ndef test_cluster(): ...",
    "integration/test_other": "def test_other(): ...",
    "integration/console/conftest": "",
    "integration/console/test_page": "def test_page(): ...",
}


def collect(root: Path, *options: str) -> tuple[set[str], set[str]]:
    """The names of the selected tests, and of the imported modules."""
    for name, source in TREE.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / f"{name}.py").write_text(f"import pytest\n{source}{IMPORTED}")
    shutil.copy(tiers.__file__, root / "tests")
    (root / "tests/support").mkdir(exist_ok=True)
    shutil.copy(samples.__file__, root / "tests/support")
    paths = " ".join(f"{name}.py" for name in ("tests/test_mixed", "integration/test_other"))
    listed = f"\nQUICK.clear()\nQUICK['why'] = {paths!r}\n"
    (root / "tests/selections.py").write_text(Path(selections.__file__).read_text() + listed)
    command = [sys.executable, "-m", "pytest", "-p", "tests.tiers", "--collect-only", "-q", *options]
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    lines = subprocess.check_output(command, cwd=root, env=environment, text=True).splitlines()
    selected = {line.partition("::")[2] for line in lines if "::" in line}
    return selected, set((root / "imported").read_text().split())


def test_the_quick_tier_imports_only_modules_that_have_quick_tests(tmp_path: Path) -> None:
    assert collect(tmp_path, "--quick") == (
        {"test_plain", "test_smoke", "test_rows", "test_unlisted"},
        {"test_mixed", "test_cluster", "test_table"},
    )


def test_every_test_is_selected_by_default(tmp_path: Path) -> None:
    selected, _ = collect(tmp_path)
    assert len(selected) == "".join(TREE.values()).count("def test_")


def test_a_folder_marks_its_tests(tmp_path: Path) -> None:
    assert collect(tmp_path, "-m", "tooling")[0] == {"test_tool", "test_page"}


def test_the_quick_selection_has_its_modules_and_every_completeness_check(tmp_path: Path) -> None:
    assert collect(tmp_path, "--selection", "quick", "--quick")[0] == {"test_plain", "test_rows"}
    assert collect(tmp_path, "--selection", "quick", "-m", "process")[0] == {"test_other"}


@pytest.mark.parametrize("name", selections.SELECTIONS)
@pytest.mark.completeness
def test_a_selection_names_existing_paths(name: str) -> None:
    paths = [path.partition("::")[0] for path in selections.paths_of(name)]
    assert [path for path in paths if not (tiers.ROOT / path).exists()] == []


def test_a_matrix_keeps_each_value_and_its_regression_cases(tmp_path: Path, monkeypatch) -> None:
    source = """
@pytest.mark.each_value
@pytest.mark.parametrize("engine", "xy")
@pytest.mark.parametrize("rule", [*"abcd", pytest.param("r", marks=pytest.mark.regression)])
def test_matrix(rule, engine): ...
"""
    monkeypatch.setitem(TREE, module := "tests/test_matrix", source)
    selected, _ = collect(tmp_path, "-m", "not slow", f"{module}.py")
    cells = sorted(name.removeprefix("test_matrix[").removesuffix("]") for name in selected)
    assert [cell[0] for cell in cells] == [*"abcdrr"]
    assert len(collect(tmp_path, f"{module}.py")[0]) == 10
