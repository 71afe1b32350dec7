"""The bill of materials lists every package that the lock installs, and only allowed licences."""

import json
from importlib.metadata import version
from pathlib import Path
from typing import Any

import pytest

from scripts.generators import bill_of_materials
from scripts.generators.bill_of_materials import Material, main, pinned


def run(monkeypatch: pytest.MonkeyPatch, out: Path) -> int:
    monkeypatch.setattr("sys.argv", ["bill-of-materials", "--out", str(out)])
    return main()


@pytest.fixture
def components(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> dict[str, Any]:
    """The components of a freshly generated bill, by name."""
    assert run(monkeypatch, tmp_path / "bom.json") == 0, (
        "a new licence? what to do is said on standard error"
    )
    bill = json.loads((tmp_path / "bom.json").read_text())
    assert (bill["bomFormat"], bill["specVersion"]) == ("CycloneDX", "1.6")
    return {one["name"]: one for one in bill["components"]}


def test_each_package_has_its_version_and_its_hashes(components: dict[str, Any]) -> None:
    lock = bill_of_materials.LOCK.read_text()
    assert len(components) > 50
    for name, one in components.items():
        assert one["version"] == version(name)
        assert one["purl"] == f"pkg:pypi/{name}@{one['version']}"
        assert one["hashes"], name
        assert all(f"--hash=sha256:{found['content']}" in lock for found in one["hashes"])


def test_each_package_has_its_scope(components: dict[str, Any]) -> None:
    packages = {"aiohttp": "required", "multidict": "required", "asyncpg": "optional", "pytest": "excluded"}
    assert {name: components[name]["scope"] for name in packages} == packages


def test_a_disallowed_licence_is_reported_and_nothing_is_written(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(bill_of_materials, "ALLOWED", bill_of_materials.ALLOWED - {"MPL-2.0"})
    assert run(monkeypatch, tmp_path / "bom.json") == 1
    assert not (tmp_path / "bom.json").exists()
    told = capsys.readouterr().err.splitlines()
    assert f"hypothesis {version('hypothesis')}: licence MPL-2.0" in told
    assert told[-1].startswith("review these licences")


@pytest.mark.parametrize(
    ("licence", "is_allowed"),
    [
        ("MIT", True),
        ("MIT OR (Apache-2.0 AND BSD-3-Clause)", True),
        ("MIT OR (Apache-2.0 AND GPL-3.0-only)", False),
        ("Apache-2.0 WITH LLVM-exception", False),
        ("not declared", False),
        ("", False),
    ],
)
def test_every_licence_of_an_expression_counts(licence: str, is_allowed: bool) -> None:
    assert Material("some", "1.0", licence, []).is_allowed == is_allowed


def test_packages_for_other_machines_are_left_out() -> None:
    other = "colorama==0.4.6 ; sys_platform == 'another' \\\n    --hash=sha256:00\n"
    lock = f"# A comment\n{other}pytest==1 \\\n    --hash=sha256:ab\n"
    assert [(one.name, one.hashes) for one in pinned(lock)] == [("pytest", ["ab"])]
