"""What messages, pages and examples tell users to install.

allsource is not on PyPI. Given that name, pip would fetch whatever someone else has published under it.
"""

import re
import subprocess
import tomllib
from functools import cache
from pathlib import Path

import pytest
from packaging.requirements import Requirement

ROOT = Path(__file__).resolve().parents[1]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
_ARGUMENTS = r"\b(?:pip[3x]?|uv|uv tool|poetry) (?:install|add)\s+(?:[\w'\"=<>.,/-]+ +){0,4}?['\"]?"
_NAME = r"allsource(?!(?:\[[a-z0-9,]+\])? @ git\+)"
"""With a direct reference, pip asks no index for the name."""
_BY_NAME = re.compile(rf"{_ARGUMENTS}{_NAME}(?![\w/-]|\.\w)|(?<![\w/]){_NAME}\[[a-z0-9,.]+\]")
_CONTINUED_STRING = re.compile(r'"\n\s*f?"')


@cache
def texts() -> dict[str, str]:
    """Every file but this one and the package's own metadata, with continued strings joined."""
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
    names = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout
    return {
        name: _CONTINUED_STRING.sub("", text)
        for name in names.splitlines()
        if name not in ("pyproject.toml", "tests/test_install_advice.py") and (ROOT / name).is_file()
        if "install" in (text := (ROOT / name).read_text(errors="replace")) or "allsource[" in text
    }


@pytest.mark.parametrize(
    ("text", "is_by_name"),
    [
        ("run: pip install allsource.", True),
        ("`pip install --upgrade allsource`", True),
        ('python -m pip install boto3 "allsource>=0.4"', True),
        ("uv add allsource", True),
        ("needs 'allsource[s3]'", True),
        ("pip install 'allsource[s3]' git+URL", True),
        ("pip install 'allsource[s3] @ git+URL'", False),
        ("pip install '/path/to/allsource[s3]'", False),
        ("pip install allsource-0.4.0-py3-none-any.whl", False),
        ("helm install allsource deploy/helm/allsource", False),
    ],
)
def test_advice_by_name_is_recognized(text: str, is_by_name: bool) -> None:
    assert bool(_BY_NAME.search(text)) == is_by_name


def test_nothing_advises_installing_allsource_by_name() -> None:
    assert "docs/install.md" in texts()
    assert [(name, match[0]) for name, text in texts().items() if (match := _BY_NAME.search(text))] == []


def test_an_advised_version_is_the_one_that_the_extra_requires() -> None:
    extras = PROJECT["optional-dependencies"]
    required = {Requirement(line) for name in extras.keys() - {"dev"} for line in extras[name]}
    advised = {
        Requirement(line)
        for text in texts().values()
        for line in re.findall(r"pip install '?([\w-]+[<>=]=?\d[\d.,<>=]*\d)", text)
    }
    assert "rocksdict" in {requirement.name for requirement in advised}
    names = {requirement.name for requirement in required}
    assert {requirement for requirement in advised if requirement.name in names} <= required
