"""Keeps a test run away from the real store.

Django's test runners replace the `NAME` of each database in place, and send no signal. So the app records
the real names at its start, and a client compares them with the current ones.
"""

import os
import sys
from collections.abc import Mapping
from functools import cache
from typing import Any
from urllib.parse import quote, urlencode

from django.core.exceptions import ImproperlyConfigured
from django.db import connections

from allsource.config.connection_string import parameters_of

_LOCAL_HOSTS = ("", "localhost", "127.0.0.1", "::1")
_OPT_OUT = 'If that store is meant for tests, set ALLSOURCE["FOR_TESTS"] = True'
_has_seen_tests = False


class NoTestDatabase(ImproperlyConfigured):
    """The store is neither in a test database now, nor meant for tests."""


@cache
def real_names() -> dict[str, str]:
    """The `NAME` of each database at the first call, by alias."""
    return current_names()


def current_names() -> dict[str, str]:
    """The `NAME` of each database, by alias."""
    return {alias: str(database["NAME"]) for alias, database in connections.settings.items()}


def is_test_run() -> bool:
    """Whether `setup_test_environment` has run, or pytest-django will run it after importing the tests.
    It stays true for threads that outlive the tests."""
    global _has_seen_tests
    if hasattr(getattr(sys.modules.get("django.test.utils"), "_TestState", None), "saved_data"):
        _has_seen_tests = True
    return _has_seen_tests or "pytest_django.plugin" in sys.modules


def in_test_database(url: str, *, is_for_tests: bool) -> str | None:
    """The address of the same schema in the test database; None unless `url` names a database of Django.
    Raises `NoTestDatabase`."""
    try:
        given = parameters_of(url)
    except ValueError:  # the client reports it
        return None
    name = given.get("dbname") or os.environ.get("PGDATABASE") or given.get("user")
    unswitched = None
    for alias, current in current_names().items():
        database, real = connections.settings[alias], real_names().get(alias)
        is_its_test = current == f"test_{name}"  # also without the app, which records the real name
        if not ((is_its_test or name in (real, current)) and _is_same_server(given, database)):
            continue
        if current != real or current.startswith("test_") or current == database["TEST"]["NAME"]:
            return f"postgresql://?{urlencode({**given, 'dbname': current}, quote_via=quote)}"
        unswitched = alias
    if unswitched is None or is_for_tests:
        return None
    raise NoTestDatabase(
        f"the store is in the real database {name!r}, and this test run has no test database for"
        f" {unswitched!r} now. Use the store in a TestCase whose `databases` include that alias, or with"
        f" pytest-django's mark django_db. {_OPT_OUT}"
    )


def _is_same_server(given: Mapping[str, str], database: Mapping[str, Any]) -> bool:
    if database["ENGINE"].endswith(("sqlite3", "spatialite", "mysql", "oracle")):
        return False
    own = {key.lower(): database[key] for key in ("HOST", "PORT") if database[key]}
    return bool(_servers(given) & _servers({**database["OPTIONS"], **own}))


def _servers(given: Mapping[str, Any]) -> set[tuple[str, str]]:
    """The hosts and ports, with libpq's defaults. All names of this machine count as one host."""
    hosts = str(given.get("host") or given.get("hostaddr") or os.environ.get("PGHOST", "")).lower()
    ports = str(given.get("port") or os.environ.get("PGPORT", ""))
    return {
        ("" if host.strip("[]") in _LOCAL_HOSTS or host.startswith("/") else host, port or "5432")
        for host in hosts.split(",")
        for port in ports.split(",")
    }


def not_for_tests() -> NoTestDatabase:
    """The error of a test run whose store may be the real one."""
    return NoTestDatabase(
        'this test run would use the store at ALLSOURCE["ADDRESSES"], which is not in a test database, so'
        f" its appends and erasures would be permanent. {_OPT_OUT}. Otherwise use"
        " `allsource.django.working`"
    )
