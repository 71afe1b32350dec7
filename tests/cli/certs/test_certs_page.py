"""`docs/operating/tls.md` can be followed: its commands are run in order."""

import re
import shlex
import shutil
from pathlib import Path

import pytest

from allsource.cli.app import run
from allsource.config.load import load_settings
from tests.examples import README, commands, fenced, page

ROOT = README.parent
PAGE = page("operating/tls")
EXAMPLE = "config/three-nodes-tls.yaml"


def test_the_page_can_be_followed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "config").mkdir()
    shutil.copy(ROOT / EXAMPLE, tmp_path / "config")
    monkeypatch.chdir(tmp_path)
    lines = commands("".join(fenced(PAGE, "sh")))
    assert lines[1] == f"scripts/launch {EXAMPLE}"
    for line in (*lines[:1], *lines[2:]):
        program, *arguments = shlex.split(line, comments=True)
        assert program == "allsource"
        assert run(arguments) == 0, line
    assert run(["certs", "check", EXAMPLE]) == 0


def test_the_files_are_where_the_table_says(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "config").mkdir()
    shutil.copy(ROOT / EXAMPLE, tmp_path / "config")
    monkeypatch.chdir(tmp_path)
    assert run(["certs", "init", EXAMPLE]) == 0
    named = re.findall(r"^\| `((?:authority|certs)/[^`]+)`", PAGE, re.MULTILINE)
    made = {str(path.relative_to("config")) for path in Path("config").rglob("*.*") if path.is_file()}
    others = {f"certs/three-nodes-tls/{node}.{kind}" for node in ("n2", "n3") for kind in ("pem", "key")}
    assert made == {
        "three-nodes-tls.yaml",
        "certs/three-nodes-tls/n1.key",
        *others,
        *named,
    }


def test_the_example_is_what_is_proposed(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A user whose config file has no `tls` section is told to add the lines of the example."""
    bare = tmp_path / "bare.yaml"
    bare.write_text(re.sub(r"^tls:.*\n(?:  .*\n)+", "", (ROOT / EXAMPLE).read_text(), flags=re.MULTILINE))
    assert not load_settings(bare, {}).tls.is_on
    assert run(["certs", "init", str(bare)]) == 0
    with bare.open("a") as file:
        file.write("tls:\n" + capsys.readouterr().out.partition("\ntls:\n")[2])
    proposed, example = load_settings(bare, {}).tls, load_settings(ROOT / EXAMPLE, {}).tls
    assert repr(proposed).replace(str(tmp_path), str(ROOT / "config")) == repr(example)
