from tests.storage.conftest import (
    own_url,
    postgres_own_schemas,
    postgres_schemas,
    postgres_server,
    postgres_url,
)
from tests.support.stores import few_partitions, new_store

__all__ = [
    "few_partitions",
    "new_store",
    "own_url",
    "postgres_own_schemas",
    "postgres_schemas",
    "postgres_server",
    "postgres_url",
]
