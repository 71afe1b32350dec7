from itertools import count
from pathlib import Path

import pytest

from tests.outbox.shop import Shop
from tests.storage.postgres_server import PostgresServer
from tests.support.server_fixtures import memory_node
from tests.support.stores import new_store, sample_on_a_database

__all__ = ["new_store"]

_NUMBERS = count()


def pytest_itemcollected(item: pytest.Item) -> None:
    if "server" in getattr(item, "fixturenames", ()):
        item.add_marker("postgres")
    sample_on_a_database(item, "shop", "postgres")


@pytest.fixture
def postgres(server: PostgresServer) -> Shop:
    schema = f"shop_{next(_NUMBERS)}"
    server.psql(f"CREATE SCHEMA {schema}")
    return Shop(f"{server.dsn}&options=-csearch_path%3D{schema}")


@pytest.fixture
def sqlite(tmp_path: Path) -> Shop:
    return Shop(f"sqlite:///{tmp_path}/shop.db")


@pytest.fixture(params=[pytest.param("postgres", marks=pytest.mark.postgres), "sqlite"])
def shop(request: pytest.FixtureRequest) -> Shop:
    return request.getfixturevalue(request.param)


node = memory_node(partitions=4)
