"""allsource works with the oldest version of each dependency that pyproject.toml allows."""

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

PLUGIN_TESTS = (
    "tests/outbox/test_alembic.py::test_autogenerate_keeps_the_tables_by_default",
    "tests/testing/test_memory_node.py::test_the_plugin_in_a_project_of_its_own",
)
SMOKE_TESTS = (
    "integration/test_any_node.py::test_append_conflict_retry_read_and_map_through_each_node",
    "integration/test_blocking_programs.py::test_under_gevent_a_handler_is_a_greenlet_of_the_applications_thread",
    "tests/cli/backup/test_cli_backup_s3.py::test_a_failed_or_damaged_upload_is_repeated",
    "tests/cli/backup/test_cli_backup_s3.py::test_an_upload_over_tls_has_no_checksum_but_md5",
    "tests/cli/certs/test_certs_command.py",
    "tests/cli/test_cli_app.py",
    "tests/cli/test_cli_output.py",
    "tests/cli/test_cli_overview.py",
    "tests/cli/transfer/test_cli_parquet.py::test_an_export_with_deletions_can_be_imported",
    "tests/cli/transfer/test_cli_parquet.py::test_an_interrupted_export_resumes_without_duplicates",
    "tests/cli/transfer/test_cli_parquet.py::test_every_field_is_kept",
    "tests/cli/transfer/test_cli_parquet.py::test_labels_are_a_column_of_lists",
    "tests/client/consuming/test_table_contract.py::test_rows_are_fenced_by_the_newest_claim",
    "tests/config/test_as_saved.py",
    "tests/config/test_load.py",
    "tests/node/http/test_http_reference.py",
    "tests/node/observe/test_certificate_watch.py",
    "tests/storage/test_process_log.py",
    "tests/node/observe/test_prometheus.py::test_a_node_samples_every_gauge_with_the_labels_of_the_table",
    "tests/node/observe/test_prometheus.py::test_the_exposition_has_the_samples_and_the_storage_metrics",
    "tests/node/observe/test_prometheus.py::test_the_exposition_reports_what_was_recorded",
    "tests/outbox/test_alembic.py",
    "tests/outbox/test_django.py::test_migrate_append_and_relay",
    "tests/outbox/test_django_isolation.py::test_another_store_is_refused[pytest]",
    "tests/outbox/test_writer.py::test_every_connection",
    "tests/pyeventsourcing/test_postgres.py",
    "tests/storage/model/test_entry.py",
    "tests/storage/postgres/test_postgres_schema.py::test_a_migration_that_fails_leaves_nothing",
    "tests/storage/postgres/test_postgres_schema.py::test_a_missing_database",
    "tests/storage/postgres/test_postgres_schema.py::test_an_older_schema_is_brought_up_to_date",
    "tests/storage/postgres/test_postgres_schema.py::test_an_unreachable_server",
    "tests/storage/postgres/test_postgres_schema.py::test_partition_stats",
    "tests/storage/postgres/test_postgres_schema.py::test_urls_are_parsed",
    "tests/telemetry",
    "tests/testing/test_frozen_clock.py::test_moving_the_frozen_clock_fires_timers",
    "tests/typed/test_codecs.py",
    "tests/typed/test_equal_retries.py",
    "tests/typed/test_exact_snapshots.py::test_a_model_remembers_which_fields_were_set",
    "tests/typed/test_exact_snapshots.py::test_a_shape_has_the_classes_that_a_field_names_indirectly",
    "tests/typed/test_exact_snapshots.py::test_an_inexact_state_is_loaded_from_its_events_with_one_warning",
    "tests/typed/test_exact_snapshots.py::test_an_ordinary_state_comes_back_exactly_from_its_snapshot",
    "tests/typed/test_generated_classes.py::test_a_load_gives_the_same_state_with_and_without_snapshots",
    "tests/typed/test_generated_classes.py::test_an_accepted_event_reads_back_with_every_field",
    "tests/typed/test_registry.py",
    "tests/typed/test_store.py",
    "tests/typed/test_whole_values.py",
)
"""Together, they use every runtime dependency and every integration."""
FURTHER_TESTS = (
    "tests/cli/transfer/test_cli_parquet.py",
    "tests/config",
    "tests/node/observe",
    "tests/storage/postgres/test_postgres_schema.py",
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


def install(lock: str, directory: Path) -> dict[str, Version]:
    """Install the packages of a lock file, and return their versions."""
    pinned = ["--no-deps", "--require-hashes", "-r", ROOT / f"scripts/locks/{lock}.lock"]
    # The tests import few of the modules, and compiling all would take longer than installing them.
    options = ["--quiet", "--no-compile", "--target", directory]
    subprocess.run([sys.executable, "-m", "pip", "install", *options, *pinned], check=True)
    return {
        canonicalize_name(one.name): Version(one.version) for one in distributions(path=[str(directory)])
    }


def assert_tests_pass(directory: Path, *arguments: str) -> None:
    """Run pytest with the packages in `directory` before the installed ones."""
    ran = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", *arguments],
        cwd=ROOT,
        env={**os.environ, "PYTHONPATH": str(directory)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert ran.returncode == 0, ran.stdout[-5000:] + ran.stderr[-2000:]


@pytest.mark.skipif(sys.version_info >= (3, 15), reason="the oldest releases lack wheels for newer Pythons")
@pytest.mark.timeout(900)  # many tests in one
def test_the_smoke_tests_pass_with_the_oldest_dependencies(tmp_path):
    installed, bounds = install("lower-bounds", tmp_path), lower_bounds()
    assert {name: installed.get(name) for name in bounds} == bounds, "run scripts/lock --keep"
    fewer = ("-m", "not slow and not tooling", "--hypothesis-profile=quick")
    further = FURTHER_TESTS if os.environ.get(ALL_VARIABLE) else fewer
    of_botocore = "-Wignore:datetime.datetime.utcnow:DeprecationWarning"
    assert_tests_pass(tmp_path, of_botocore, *SMOKE_TESTS, *further)


@pytest.mark.timeout(900)  # many tests in one
def test_old_releases_of_alembic_and_pytest_load_the_plugins(tmp_path):
    assert install("plugin-hosts", tmp_path).keys() == {"alembic", "pytest"}
    assert_tests_pass(tmp_path, *PLUGIN_TESTS)
