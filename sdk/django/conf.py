"""Reads the settings `ALLSOURCE` and `DATABASES`."""

import inspect
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import connections

from allsource.client import Client
from allsource.client.arguments import database_of, embedded_of
from allsource.django.isolation import in_test_database, is_test_run, not_for_tests
from allsource.outbox import Outbox

_CLIENT_KEYS = [*(name.upper() for name in inspect.signature(Client).parameters), "FOR_TESTS"]
_OUTBOX_KEYS = [name.upper() for name in inspect.signature(Outbox).parameters]
_NOT_OF_LIBPQ = ("prepare_threshold", "autocommit")


def client_options() -> dict[str, Any]:
    """The arguments of a client that connects now."""
    return isolated(configured_options())


def isolated(configured: Mapping[str, Any]) -> dict[str, Any]:
    """The arguments of a client. A test run gets its test database, or else `NoTestDatabase`."""
    options = dict(configured)
    is_for_tests = options.pop("for_tests", False)
    if is_test_run():
        url = database_of(options["addresses"])
        if url and (followed := in_test_database(url, is_for_tests=is_for_tests)):
            options["addresses"] = followed
        elif not (is_for_tests or embedded_of(options["addresses"]).lower().startswith("memory:")):
            raise not_for_tests()
    return options


def configured_options() -> dict[str, Any]:
    """The arguments of a client as the setting has them, and `for_tests`."""
    options = _options(_CLIENT_KEYS)
    if not isinstance(options.get("for_tests", False), bool):
        raise ImproperlyConfigured('ALLSOURCE["FOR_TESTS"] must be True or False')
    if "addresses" not in options or not (
        "secret" in options
        or "tls" in options
        or database_of(options["addresses"])
        or embedded_of(options["addresses"])
    ):
        raise ImproperlyConfigured(
            'set ALLSOURCE = {"ADDRESSES": ["HOST:PORT"], "SECRET": ...}, with the native port of a node,'
            ' and an access token or the client secret; or {"ADDRESSES": "postgresql://USER@HOST/DATABASE"}'
            ' or {"ADDRESSES": "rocksdb:///PATH"}'
        )
    return {"secret": "", **options}


def outbox_options() -> dict[str, Any]:
    """The arguments of `Outbox`."""
    return _options(_OUTBOX_KEYS)


def _options(keys: list[str]) -> dict[str, Any]:
    given = getattr(settings, "ALLSOURCE", {})
    if not isinstance(given, Mapping):
        raise ImproperlyConfigured(f"the setting ALLSOURCE must be a dict, not a {type(given).__name__}")
    known = _CLIENT_KEYS + _OUTBOX_KEYS
    if unknown := [key for key in given if key not in known]:
        raise ImproperlyConfigured(
            f"the setting ALLSOURCE has the unknown key {unknown[0]!r}; its keys are {', '.join(known)}"
        )
    return {key.lower(): given[key] for key in keys if key in given}


def database_url(using: str = "default") -> str:
    """The URL with which a `Relay` or `HeldRows` reaches the database with this alias. It includes the
    password."""
    if using not in connections:
        raise ImproperlyConfigured(f"the setting DATABASES has no alias {using!r}")
    connection = connections[using]
    if connection.vendor == "postgresql":
        return f"postgresql://?{urlencode(_libpq_parameters(connection), quote_via=quote)}"
    name = str(connection.settings_dict["NAME"])
    if connection.vendor == "sqlite" and name != ":memory:" and not name.startswith("file:"):
        return f"sqlite:///{Path(name).absolute()}"
    raise ImproperlyConfigured(
        f"a relay needs PostgreSQL, or SQLite with the path of a file as its NAME; database {using!r} is"
        " neither. In tests with SQLite, set the NAME in TEST too"
    )


def _libpq_parameters(connection: Any) -> dict[str, Any]:
    parameters = {
        name: value
        for name, value in connection.get_connection_params().items()
        if isinstance(value, str | int | Path) and name not in _NOT_OF_LIBPQ
    }
    if role := connection.settings_dict["OPTIONS"].get("assume_role"):
        escaped = role.replace("\\", "\\\\").replace(" ", "\\ ")
        parameters["options"] = f"{parameters.get('options', '')} -c role={escaped}".strip()
    return parameters
