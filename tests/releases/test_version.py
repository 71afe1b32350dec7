"""This version has a number of its own, and everything that names a version names that one."""

import json
import re
import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest
import yaml
from packaging.version import Version

from allsource.config.version import VERSION
from tests.releases.builds import RELEASES, ROOT, build_of

WITH_IMAGE_TAGS = (
    "deploy/compose/compose.yaml",
    "deploy/docker/Dockerfile",
    "docs/operating/containers.md",
)
NPM_FILES = ("clients/typescript/package.json", "clients/typescript/package-lock.json")


def declared_version(source: Path) -> str:
    project = tomllib.loads((source / "pyproject.toml").read_text())["project"]
    if "version" in project:
        return project["version"]
    return re.search(r'^VERSION = "(.+)"$', (source / "config/version.py").read_text(), re.MULTILINE)[1]


def copies(source: Path) -> set[str]:
    chart = yaml.safe_load((source / "deploy/helm/allsource/Chart.yaml").read_text())
    versions = {chart["version"], chart["appVersion"]}
    package, lock = [json.loads((source / name).read_text()) for name in NPM_FILES]
    versions |= {package["version"], lock["version"], lock["packages"][""]["version"]}
    for name in WITH_IMAGE_TAGS:
        tags = re.findall(r"allsource:(\d[\w.]*)", (source / name).read_text())
        assert tags, name
        versions.update(tags)
    return versions


def release_names() -> dict[str, str]:
    """Commit -> name, from the manual's table. This version has no commit yet."""
    page = (ROOT / "docs/reference/releases.md").read_text()
    rows = re.findall(r"^\| (\d+\.\d+) \| ?([0-9a-f]*) \|", page, re.MULTILINE)
    return {commit: name for name, commit in rows}


@pytest.mark.tooling
@pytest.mark.parametrize("commit", RELEASES)
def test_the_version_is_higher_than_that_of_every_release(commit):
    """Otherwise `pip install --upgrade` succeeds, and leaves the old code in place."""
    assert Version(VERSION) > Version(declared_version(build_of(commit).source))
    assert Version(VERSION) > Version(release_names()[commit])


@pytest.mark.completeness
def test_the_manual_and_the_changelog_know_this_version_and_every_release():
    names = release_names()
    assert names.keys() == {"", *RELEASES}
    assert VERSION.startswith(f"{names['']}.")
    sections = re.findall(r"^## (.+)$", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert sections == [VERSION, *(names[commit] for commit in reversed(RELEASES))]


@pytest.mark.tooling
def test_only_the_table_of_releases_names_their_commits():
    command = ["git", "grep", "-l", "-E", "|".join(RELEASES), "--", ":!tests", ":!integration"]
    assert subprocess.check_output(command, cwd=ROOT, text=True).split() == ["docs/reference/releases.md"]


def test_the_chart_the_image_and_the_npm_package_have_this_version():
    assert copies(ROOT) == {declared_version(ROOT)} == {VERSION}


@pytest.mark.tooling
def test_one_command_changes_the_version_everywhere(tmp_path):
    for folder in ("deploy", "docs/operating", "scripts"):
        shutil.copytree(ROOT / folder, tmp_path / folder)
    for name in ("pyproject.toml", "config/version.py", *NPM_FILES):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    command = tmp_path / "scripts/set-version"
    assert subprocess.run([command, "v12"], capture_output=True, check=False).returncode == 1
    assert copies(tmp_path) == {VERSION}
    subprocess.run([command, "12.30.4"], check=True)
    assert copies(tmp_path) == {declared_version(tmp_path)} == {"12.30.4"}
