from tests.storage.conftest import (
    own_url,
    postgres_own_schemas,
    postgres_schemas,
    postgres_server,
    postgres_url,
)

__all__ = ["own_url", "postgres_own_schemas", "postgres_schemas", "postgres_server", "postgres_url"]
