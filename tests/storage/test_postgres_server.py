"""Which installation of PostgreSQL the tests use, and what happens without one."""

import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.dependencies import git
from tests.storage import postgres_server
from tests.storage.postgres_server import BIN_VARIABLE, PostgresServer, find_binaries
from tests.support.checkout import ROOT


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """The root of a machine without PostgreSQL. Unlike `tmp_path`, every user can read it."""
    with tempfile.TemporaryDirectory() as name:
        root = Path(name).resolve()
        root.chmod(0o755)
        monkeypatch.setattr(postgres_server, "INSTALLED", root / "opt")
        monkeypatch.setattr(postgres_server, "DEBIAN", root / "debian")
        monkeypatch.setenv("PATH", str(root / "path"))
        for variable in (BIN_VARIABLE, "CI_TOOLS_REQUIRED"):
            monkeypatch.delenv(variable, raising=False)
        yield root


def install(machine: Path, folder: str, programs: str = "postgres initdb psql") -> Path:
    binaries = machine
    for name in Path(folder).parts:
        binaries /= name
        binaries.mkdir(exist_ok=True)
        binaries.chmod(0o755)
    for program in programs.split():
        (binaries / program).touch(0o755)
    return binaries


def found() -> Path | str:
    """The directory, or the reason for a skip, which would otherwise skip the calling test."""
    try:
        return find_binaries()
    except pytest.skip.Exception as skipped:
        return str(skipped)


def test_the_order_of_preference(machine, monkeypatch):
    for folder in ("debian/9/bin", "debian/15/bin", "path", "opt/18/bin"):
        binaries = install(machine, folder)
        assert found() == binaries
    monkeypatch.setenv(BIN_VARIABLE, str(install(machine, "named")))
    assert found() == machine / "named"


def test_a_link_on_the_path_leads_to_the_installation(machine):
    binaries = install(machine, "elsewhere")
    (install(machine, "path", "") / "postgres").symlink_to(binaries / "postgres")
    assert found() == binaries


def test_a_newer_client_does_not_hide_a_server(machine):
    install(machine, "debian/17/bin", "psql")
    binaries = install(machine, "debian/15/bin")
    assert found() == binaries


@pytest.mark.skipif(os.geteuid() != 0, reason="only under root does the server run as another user")
def test_programs_that_only_root_can_read_are_not_used(machine):
    install(machine, "path").chmod(0o700)
    assert f"cannot enter {machine / 'path'}" in found()
    binaries = install(machine, "debian/15/bin")
    assert found() == binaries


def test_a_wrong_directory_in_the_variable_is_an_error(machine, monkeypatch):
    install(machine, "debian/15/bin")
    monkeypatch.setenv(BIN_VARIABLE, str(machine))
    with pytest.raises(ValueError, match=BIN_VARIABLE):
        found()


@pytest.mark.parametrize(("in_ci", "outcome"), [("", pytest.skip), ("1", pytest.fail)])
def test_a_missing_server_skips_a_test_but_fails_it_in_ci(machine, monkeypatch, in_ci, outcome):
    monkeypatch.setenv("CI_TOOLS_REQUIRED", in_ci)
    monkeypatch.setattr(tempfile, "tempdir", str(machine))
    with pytest.raises((pytest.skip.Exception, pytest.fail.Exception), match="PostgreSQL") as raised:
        PostgresServer()
    assert raised.type is outcome.Exception
    assert list(machine.iterdir()) == []


@pytest.mark.postgres
def test_each_server_has_its_own_system_identifier_and_data():
    question = "SELECT system_identifier FROM pg_control_system()"
    with PostgresServer() as first:
        first.psql("CREATE TABLE only_here ()")
        first.restart()  # crash recovery reads the new log
        with PostgresServer() as second:
            assert first.psql(question) != second.psql(question)
            found = [server.psql("SELECT to_regclass('only_here')").strip() for server in (first, second)]
            assert found == ["only_here", ""]


@pytest.mark.completeness
def test_only_one_conftest_offers_the_shared_server():
    """Each further import or definition of the fixture would start another server."""
    pattern = r"^def postgres_server\(|^from tests\.storage\.postgres_fixtures import"
    found = git(ROOT, "grep", "-lE", pattern, "--", "tests", ":!tests/test_tiers.py").split()
    assert found == ["tests/conftest.py", "tests/storage/postgres_fixtures.py"]
