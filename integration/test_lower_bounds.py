"""allsource works with the oldest version of each dependency that pyproject.toml allows."""

from __future__ import annotations

import os
import subprocess
import sys
import tomllib
from importlib.metadata import distributions
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

from tests.support.samples import ALL_VARIABLE

pytestmark = pytest.mark.tooling

ROOT = Path(__file__).resolve().parent.parent
LOCK = ROOT / "scripts/locks/lower-bounds.lock"

SMOKE_TESTS = (
    "integration/test_any_node.py::test_append_conflict_retry_read_and_map_through_each_node",
    "tests/cli/certs/test_certs_command.py",
    "tests/cli/test_cli_app.py",
    "tests/cli/test_cli_output.py",
    "tests/cli/test_cli_overview.py",
    "tests/cli/transfer/test_cli_parquet.py::test_an_export_with_deletions_can_be_imported",
    "tests/cli/transfer/test_cli_parquet.py::test_an_interrupted_export_resumes_without_duplicates",
    "tests/cli/transfer/test_cli_parquet.py::test_every_field_is_kept",
    "tests/cli/transfer/test_cli_parquet.py::test_labels_are_a_column_of_lists",
    "tests/config/test_as_saved.py",
    "tests/config/test_load.py",
    "tests/node/http/test_http_reference.py",
    "tests/node/observe/test_certificate_watch.py",
    "tests/storage/test_process_log.py",
    "tests/node/observe/test_prometheus.py",
    "tests/outbox/test_django.py::test_migrate_append_and_relay",
    "tests/outbox/test_writer.py::test_every_connection[postgres-sa-session]",
    "tests/pyeventsourcing/test_postgres.py",
    "tests/storage/model/test_entry.py",
    "tests/storage/postgres/test_postgres_schema.py",
    "tests/telemetry",
    "tests/typed/test_codecs.py",
    "tests/typed/test_equal_retries.py",
    "tests/typed/test_exact_snapshots.py",
    "tests/typed/test_generated_classes.py",
    "tests/typed/test_registry.py",
    "tests/typed/test_store.py",
    "tests/typed/test_whole_values.py",
)
"""Together, they use every runtime dependency."""
FURTHER_TESTS = (
    "tests/cli/transfer/test_cli_parquet.py",
    "tests/config",
    "tests/node/observe",
    "tests/typed",
)
"""For `scripts/test --all`."""


def lower_bounds() -> dict[str, Version]:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = [
        one
        for name, every in project["optional-dependencies"].items()
        if name not in ("dev", "compile")  # tools, which no node or client imports
        for one in every
    ]
    return {
        canonicalize_name(requirement.name): Version(bound.version)
        for requirement in map(Requirement, [*project["dependencies"], *extras])
        if requirement.marker is None or requirement.marker.evaluate()
        for bound in requirement.specifier
        if bound.operator in (">=", "==")
    }


@pytest.mark.skipif(sys.version_info >= (3, 15), reason="the oldest releases lack wheels for newer Pythons")
@pytest.mark.timeout(900)  # many tests in one
def test_the_smoke_tests_pass_with_the_oldest_dependencies(tmp_path):
    install = ["install", "--quiet", "--no-deps", "--require-hashes", "--target", tmp_path, "-r", LOCK]
    # The tests import few of the modules, and compiling all would take longer than installing them.
    subprocess.run([sys.executable, "-m", "pip", *install, "--no-compile"], check=True)
    installed = {
        canonicalize_name(one.name): Version(one.version) for one in distributions(path=[str(tmp_path)])
    }
    bounds = lower_bounds()
    assert {name: installed.get(name) for name in bounds} == bounds, "run scripts/lock --keep"

    further = FURTHER_TESTS if os.environ.get(ALL_VARIABLE) else ("-m", "not slow and not tooling")
    ran = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", *SMOKE_TESTS, *further],
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert ran.returncode == 0, ran.stdout[-5000:]
