"""Derived blocking methods look like hand-written ones to people, tools and type checkers."""

import inspect
from annotationlib import Format
from unittest import mock

import pytest

from allsource import BlockingClient, BlockingRepository, Client, ConsumerGroup, EventStreamRepository
from allsource.client.blocking import BlockingGroup

PAIRS = [
    (BlockingClient, Client),
    (BlockingRepository, EventStreamRepository),
    (BlockingGroup, ConsumerGroup),
]


def methods(cls):
    return {name: call for name, call in inspect.getmembers(cls, inspect.isroutine) if name[0] != "_"}


@pytest.mark.parametrize(("blocking", "original"), PAIRS)
def test_each_method_has_a_name_a_docstring_and_the_parameters_of_the_original(blocking, original):
    for name, method in methods(blocking).items():
        signature = inspect.signature(method, annotation_format=Format.STRING)
        own = inspect.signature(getattr(original, name), annotation_format=Format.STRING)
        assert signature.parameters == own.parameters, name
        assert "Async" not in signature.return_annotation, name
        assert method.__name__ == name
        assert method.__doc__, name


@pytest.mark.parametrize("blocking", [blocking for blocking, _ in PAIRS])
def test_a_mock_of_a_blocking_class_returns_no_coroutines(blocking):
    for double in (mock.Mock(spec=blocking), mock.create_autospec(blocking, instance=True)):
        assert [
            name for name in methods(blocking) if isinstance(getattr(double, name), mock.AsyncMock)
        ] == []


def test_connect_creates_an_instance_of_a_subclass():
    class Mine(BlockingClient):
        pass

    assert type(Mine.connect("127.0.0.1:1", secret="s")) is Mine
