"""Which tests `scripts/test` leaves to `scripts/test --full`, so that it takes about five minutes.

The root `conftest.py` marks them `full`. Every package keeps tests in the quick run.
"""

from __future__ import annotations

from fnmatch import fnmatchcase

FULL = (
    # The long simulation
    "tests/simulation/test_mutants.py::",
    "tests/simulation/test_simulation.py::test_schedules_hold[[][!0]",
    "tests/simulation/test_simulation.py::test_schedules_with_deletion_send_clip_and_truncate_for_gaps[[]deletion",
    # The lifecycle test, except one run on RocksDB
    "tests/lifecycle/test_lifecycle.py::",
    # Clusters of real processes
    "integration/",
    "tests/releases/test_stores.py::test_a_killed_format_1_cluster",
    "tests/node/test_moved_nodes.py::",
    # Floods, fuzzing and repeated crashes
    "tests/node/test_floods.py::",
    "tests/node/http/test_schemathesis.py::",
    "tests/cluster/transport/test_server.py::test_what_clients_do_not_read_is_bounded_in_sum",
    "tests/cluster/transport/test_server.py::test_a_client_that_does_not_read_is_not_read_either",
    "tests/releases/test_migration_faults.py::",
    "tests/storage/test_kill.py::",
    "tests/storage/test_bombs.py::",
    "tests/storage/embedded/test_embedded_kill.py::",
    "tests/storage/postgres/test_postgres_places.py::",
    "tests/storage/postgres/test_postgres_storage.py::test_reads_are_right_while_a_sync",
    # Tests of the tests and benchmarks
    "tests/lifecycle/test_lifecycle_mutants.py::",
    "tests/storage/test_contract_bites.py::",
    "tests/test_bench_queue.py::",
    # The test suites of the `eventsourcing` library
    "tests/pyeventsourcing/test_library_",
    "tests/pyeventsourcing/test_version_10.py::",
)
"""Shell patterns for the beginning of a test's id."""

QUICK = (
    "integration/test_readme.py::",
    "integration/test_any_node.py::",
    "tests/lifecycle/test_lifecycle.py::test_a_run_of_every_step_holds[[]rocksdb",
)
"""Exceptions to `FULL`."""


def starts_with(test_id: str, patterns: tuple[str, ...]) -> bool:
    return any(fnmatchcase(test_id, f"{pattern}*") for pattern in patterns)


def is_full(test_id: str) -> bool:
    return starts_with(test_id, FULL) and not starts_with(test_id, QUICK)
