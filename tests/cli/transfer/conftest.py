"""The PostgreSQL server of the tests that move events out of a database, or into one."""

from tests.storage.conftest import (  # noqa: F401
    own_url,
    postgres_own_schemas,
    postgres_schemas,
    postgres_server,
    postgres_url,
)
