"""Which compiled build a process uses, if any, and the errors reported when compilation fails."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from allsource.node.compiled import building, loading
from allsource.node.compiled.modules import LIBRARY

pytestmark = pytest.mark.process

USE = (
    "from allsource.node.compiled import loading; loading.use();"
    "from allsource.storage.model import entry; print(loading.is_used(), entry.__file__[-2:])"
)
PURE, COMPILED = "False py\n", "True so\n"
BUILD = ("-m", building.__name__)


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """A copy of the source, without a build."""
    return building._copied(tmp_path / "allsource")


def python(root: Path, *arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    environment = os.environ | {loading.PURE_VARIABLE: "", "PYTHONDONTWRITEBYTECODE": "1"} | variables
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=root.parent, env=environment, capture_output=True, text=True)


@pytest.mark.skipif(not loading.is_used(), reason="for the run on machine code")
def test_a_build_is_used_only_if_complete_and_made_from_the_same_source(root: Path) -> None:
    assert python(root, "-c", USE).stdout == PURE
    shutil.copytree(loading.place(), loading.place(root))
    assert python(root, "-c", USE).stdout == COMPILED
    assert python(root, "-c", USE, ALLSOURCE_PURE="1").stdout == PURE
    assert python(root, "-c", "import allsource.storage.model.chunks;" + USE).stdout == PURE
    with (root / "cluster/protocol/requests.py").open("a") as not_compiled_but_imported:
        not_compiled_but_imported.write("\n")
    assert python(root, "-c", USE).stdout == PURE


def test_data_and_editor_files_do_not_count_as_source(root: Path) -> None:
    (root / "config/data").mkdir()
    (root / "config/data" / "notes.py").touch()
    (root / "node/.#daemon.py").symlink_to("nowhere")
    assert loading.place(root).name == loading.place().name


def test_an_unloadable_build_is_reported_and_skipped(root: Path) -> None:
    build = loading.place(root)
    build.mkdir(parents=True)
    (build / loading.file_name(f"{LIBRARY}__mypyc")).write_text("no library")
    done = python(root, "-c", USE)
    assert done.stdout == PURE
    assert f"remove {build} and compile again" in done.stderr


def test_a_missing_compiler_is_named(root: Path) -> None:
    done = python(root, *BUILD, CC="no-such-cc -m64")
    assert done.returncode == building.NO_TOOLS
    assert done.stderr.endswith("the C compiler no-such-cc.\n")


@pytest.mark.skipif(bool(building.missing_tool()), reason="nothing is built here")
def test_a_failed_build_reports_why_and_leaves_no_files(root: Path) -> None:
    with (root / "storage/model/entry.py").open("a") as source:
        source.write("class New(msgspec.Struct, tag=1): ...\n")
    done = python(root, *BUILD)
    assert done.returncode == building.FAILED
    assert "pure Python: allsource.storage.model.entry.New: mypyc drops tag=1" in done.stderr
    assert list((root / loading.BUILDS).iterdir()) == []


@pytest.mark.skipif(bool(building.missing_tool()), reason="nothing is built here")
def test_a_missing_extra_or_an_untested_mypy_is_named(root: Path) -> None:
    without_packages = python(root, "-S", *BUILD)
    other = root.parent / "mypy-1.0.dist-info"
    other.mkdir()
    (other / "METADATA").write_text("Name: mypy\nVersion: 1.0\n")
    untested = python(root, *BUILD)
    for done in (without_packages, untested):
        assert done.returncode == building.FAILED
        assert f"pip install mypy=={building.MYPY_VERSION}" in done.stderr
    assert "mypy 1.0" in untested.stderr


@pytest.mark.skipif(bool(building.missing_tool()), reason="nothing is built here")
def test_a_folder_that_cannot_be_written_is_named_before_the_build(root: Path) -> None:
    (root / loading.BUILDS).touch()  # permissions would not stop root
    done = python(root, *BUILD)
    assert done.returncode == building.FAILED
    assert f"write access to {root / loading.BUILDS}" in done.stderr
    assert "Compiling" not in done.stderr


def test_a_build_replaces_earlier_and_interrupted_ones(tmp_path: Path) -> None:
    for folder in ("made", "built/earlier", "built/partial"):
        (tmp_path / folder).mkdir(parents=True)
        (tmp_path / folder / f"{Path(folder).name}.so").touch()
    building._publish(tmp_path / "made", tmp_path / "built/new")
    assert sorted((tmp_path / "built").rglob("*")) == [
        tmp_path / "built/new",
        tmp_path / "built/new/made.so",
    ]
