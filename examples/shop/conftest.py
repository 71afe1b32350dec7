"""A test database. With pytest-django, delete this file and use its fixture of the same name."""

import os

import django
import pytest
from django.core.management import call_command
from django.test import utils

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "settings")
django.setup()


@pytest.fixture(scope="session")
def _databases():
    utils.setup_test_environment()
    created = utils.setup_databases(verbosity=0, interactive=False)
    yield
    utils.teardown_databases(created, verbosity=0)


@pytest.fixture
def transactional_db(_databases):
    call_command("flush", interactive=False)
