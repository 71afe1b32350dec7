"""Django's test runners never reach the real store by accident."""

import os
import subprocess
import sys
from urllib.parse import parse_qsl, urlsplit

import pytest

from allsource import BlockingClient, NewEvent

pytestmark = pytest.mark.process

RUNNERS = {
    "serial": "django test --noinput",
    "parallel": "django test --noinput --parallel 2",
    "pytest": "pytest -p pytest_django.plugin",
}
HEAD = """
from django.core.exceptions import ImproperlyConfigured
from django.db import connection
from django.test import SimpleTestCase, TestCase, TransactionTestCase
from allsource import NewEvent
from allsource.django import get_client, new_client, working

clients = [get_client(), new_client(), new_client().__enter__()]
"""
ERASING = """
class Erasing(TestCase):
    def test_erase(self):
        for client in [*clients, get_client()]:
            client.append("customer-1", NewEvent.json("Test"))
            client.erase("customer-1")
            status = client.cluster()
            assert status["nodes"] or f" {connection.settings_dict['NAME']} " in status["database"]

class InAnotherProcess(Erasing):
    pass
"""
WITHOUT_DATABASE = """
class Simple(SimpleTestCase):
    def test_erase(self):
        for client in clients:
            self.assertRaises(ImproperlyConfigured, client.erase, "customer-1")
"""
AT_IMPORT = """
Simple().test_erase()
"""
ON_A_NODE = """
from allsource.testing.node import MemoryNode

class Working(TransactionTestCase):
    def test_append(self):
        for _ in range(2):
            with MemoryNode(partitions=1) as node, working(node):
                for version, client in enumerate(clients):
                    client.append("customer-1", NewEvent.json("Test"), version)
"""
IN_MEMORY = """
from allsource.testing.store import MemoryStore

class InMemory(TransactionTestCase):
    def test_append(self):
        for version, client in enumerate(clients):
            client.append("customer-1", NewEvent.json("Test"), version)
        with MemoryStore(partitions=1) as store, working(store):
            get_client().append("customer-1", NewEvent.json("Test"), "no_stream")
"""
SQLITE = {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db", "TEST": {"NAME": "test_shop.db"}}


def run(directory, runner, tests, database, **setting):
    settings = {
        "INSTALLED_APPS": ["allsource.django"],
        "DATABASES": {"default": database},
        "ALLSOURCE": {"TIMEOUT_S": 60, **setting},
    }
    (directory / "settings.py").write_text("".join(f"{k} = {v!r}\n" for k, v in settings.items()))
    (directory / "test_shop.py").write_text(HEAD + tests)
    environment = {
        **os.environ,
        "DJANGO_SETTINGS_MODULE": "settings",
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    }
    command = [sys.executable, "-m", *RUNNERS[runner].split()]
    done = subprocess.run(
        command, cwd=directory, env=environment, capture_output=True, text=True, check=False
    )
    printed = done.stdout + done.stderr
    assert done.returncode == 0, printed
    assert "Ran 0 tests" not in printed
    return printed


@pytest.fixture(scope="module")
def real_url(server):
    server.psql("CREATE DATABASE clinic")
    url = f"{server.dsn}&dbname=clinic&schema=events"
    with BlockingClient(url, timeout_s=60) as client:
        client.append("customer-1", NewEvent.json("Real"))
    return url


@pytest.mark.parametrize(
    ("runner", "tests"),
    [*((runner, ERASING) for runner in RUNNERS), ("pytest", WITHOUT_DATABASE)],
    ids=[*RUNNERS, "without a test database"],
)
def test_clients_follow_their_database(server, real_url, tmp_path, runner, tests):
    host = dict(parse_qsl(urlsplit(real_url).query))["host"]
    database = {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": "clinic",
        "USER": "postgres",
        "HOST": host,
    }
    assert "FOR_TESTS" not in run(tmp_path, runner, tests, database, ADDRESSES=real_url)
    assert "test_clinic" not in server.psql("SELECT datname FROM pg_database")
    with BlockingClient(real_url, timeout_s=60) as client:
        assert [(event.type, event.erased) for event in client.stream("customer-1")] == [("Real", False)]


@pytest.mark.parametrize(
    ("runner", "tests"), [("serial", ""), ("pytest", AT_IMPORT)], ids=["serial", "pytest"]
)
def test_another_store_is_refused(node, tmp_path, runner, tests):
    with node.blocking_client(timeout_s=60) as client:
        client.append("customer-1", NewEvent.json("Real"))
        run(tmp_path, runner, WITHOUT_DATABASE + tests, SQLITE, ADDRESSES=node.address, SECRET=node.secret)
        assert [event.erased for event in client.stream("customer-1")] == [False]


def test_a_store_for_tests_is_used(node, tmp_path):
    run(tmp_path, "serial", ERASING, SQLITE, ADDRESSES=node.address, SECRET=node.secret, FOR_TESTS=True)


def test_a_store_in_memory_is_used_and_a_directory_is_refused(tmp_path):
    run(tmp_path, "serial", IN_MEMORY, SQLITE, ADDRESSES="memory://")
    run(tmp_path, "serial", WITHOUT_DATABASE, SQLITE, ADDRESSES=f"rocksdb://{tmp_path}/real")
    assert not (tmp_path / "real").exists()


def test_the_clients_of_modules_follow_working(node, tmp_path):
    run(tmp_path, "serial", ON_A_NODE, SQLITE, ADDRESSES=node.address, SECRET=node.secret)
    with node.blocking_client(timeout_s=60) as client:
        assert list(client.scan()) == []
