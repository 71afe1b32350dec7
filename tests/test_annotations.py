"""Tools that evaluate annotations, such as dependency injectors, can evaluate those of our public names."""

import inspect
from collections.abc import Iterator
from importlib import import_module
from typing import get_type_hints

import pytest

import allsource
from allsource import BlockingClient, Client, Event

PACKAGES = ["client", "repository", "typed", "outbox", "worker", "telemetry", "eventsourcing"]


def functions_of(public):
    members = inspect.getmembers(public) if inspect.isclass(public) else [("", public)]
    for name, member in members:
        function = getattr(member, "fget", None) or getattr(member, "__func__", member)
        is_public = not name.startswith("_") or name.endswith("__")
        if is_public and inspect.isfunction(function) and str(function.__module__).startswith("allsource"):
            yield function


def public_names(package):
    if not package:
        return [getattr(allsource, name) for name in allsource._BUILDING_BLOCKS]
    module = import_module(f"allsource.{package}")
    return [getattr(module, name) for name in module.__all__]


@pytest.mark.parametrize("package", ["", *PACKAGES])
def test_every_public_annotation_resolves(package):
    names = public_names(package)
    functions = [function for public in names for function in functions_of(public)]
    assert functions
    for annotated in [*filter(inspect.isclass, names), *functions]:
        get_type_hints(annotated)


def test_a_derived_method_has_the_hints_of_its_original_with_a_blocking_result():
    assert get_type_hints(BlockingClient.read_stream) == get_type_hints(Client.read_stream)
    assert get_type_hints(BlockingClient.stream) == get_type_hints(Client.stream) | {
        "return": Iterator[Event]
    }
    assert get_type_hints(BlockingClient.connect)["return"] is BlockingClient
    assert inspect.signature(BlockingClient.stream).return_annotation == "Iterator[Event]"
