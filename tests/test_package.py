"""The top-level package: one import for applications, which stays light."""

import subprocess
import sys

import pytest

import allsource
import allsource.client
import allsource.repository


def python(*arguments):
    return subprocess.run([sys.executable, *arguments], capture_output=True, text=True, check=True).stdout


@pytest.mark.parametrize("package", [allsource.client, allsource.repository])
@pytest.mark.completeness
def test_it_exports_every_name_of_the_client_and_the_repositories(package):
    for name in package.__all__:
        assert getattr(allsource, name) is getattr(package, name)


def test_a_star_import_leaves_a_programs_own_node_alone():
    names = {"Node": "mine"}
    exec("from allsource import *", names)
    assert (names["Node"], names["Client"]) == ("mine", allsource.Client)
    assert allsource.Node("n1").healthy


def test_an_unknown_name_is_an_attribute_error():
    with pytest.raises(AttributeError, match="Cleint"):
        _ = allsource.Cleint


@pytest.mark.process
def test_importing_it_loads_no_server_and_no_database():
    program = "import sys; from allsource import Client, NewEvent, open_repository; print(*sys.modules)"
    loaded = set(python("-c", program).split())
    assert "allsource.client" in loaded
    assert not loaded & {"rocksdict", "aiohttp", "asyncpg", "click", "allsource.node", "allsource.cli"}


def test_it_runs_as_a_module_and_knows_its_version():
    assert python("-m", "allsource", "--version").split() == ["allsource", allsource.__version__]
