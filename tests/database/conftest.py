from tests.storage.conftest import (
    own_url,
    postgres_own_schemas,
    postgres_schemas,
    postgres_server,
    postgres_url,
)
from tests.support.stores import few_partitions

__all__ = [
    "few_partitions",
    "own_url",
    "postgres_own_schemas",
    "postgres_schemas",
    "postgres_server",
    "postgres_url",
]
