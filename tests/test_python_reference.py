"""Compares `docs/reference/python.md` and `errors.md` with the code: every public call, name, field and
error.

The page is not generated, so it can be read in the repository without a build. When a signature changes,
the failing test shows the line to write.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable
from types import ModuleType
from typing import Any

import pytest

import allsource.client
import allsource.telemetry
import allsource.testing
import allsource.typed
from allsource.client import BlockingClient, Client
from allsource.storage.model.errors import AllsourceError
from allsource.storage.repository import ADDRESSES, EventStreamRepository, open_repository
from allsource.testing.node import MemoryNode
from allsource.typed import EventTypes, Snapshots, Typed
from tests.examples import page

PAGE = page("reference/python")
ERRORS = page("reference/errors").partition("\n## HTTP\n")[0]


def section(title: str) -> str:
    return PAGE.partition(f"\n## {title}\n")[2].partition("\n## ")[0]


def rows(text: str) -> list[tuple[str, str]]:
    """The first two cells of each row whose first cell is code."""
    lines = [re.split(r"(?<!\\)\|", line) for line in text.splitlines() if line.startswith("| `")]
    return [(cells[1].strip(" `"), cells[2].strip()) for cells in lines]


def public(cls: type) -> dict[str, Any]:
    return {name: getattr(cls, name) for name, _ in inspect.getmembers(cls) if not name.startswith("_")}


def shown(name: str, call: Callable[..., Any]) -> tuple[str, str]:
    """A call and its return type as the page shows them, without `self` and parameter types."""
    signature = inspect.signature(call)
    parameters = [
        one.replace(annotation=one.empty)
        for one in signature.parameters.values()
        if one.name not in ("self", "cls")
    ]
    text = str(inspect.Signature(parameters)).replace("'", '"')
    return f"{name}{text}", answer(str(signature.return_annotation))


def answer(annotation: str) -> str:
    each = re.fullmatch(r"Async(?:Generator|Iterator)\[(\w+)(?:, None)?\]", annotation)
    said = f"each `{each[1]}`" if each else f"`{annotation}`"
    return said.replace(" | ", r" \| ")


def calls_of(cls: type) -> list[tuple[str, str]]:
    found = []
    for name, value in public(cls).items():
        if isinstance(inspect.getattr_static(cls, name), property):
            found.append((name, f"`{value.fget.__annotations__['return']}`"))
        else:
            found.append(shown(name, value))
    return found


def test_the_page_has_every_call_of_the_client() -> None:
    making, _ = shown("Client", Client.__init__)
    _compare(rows(section("Client")), [(making, ""), *calls_of(Client)])


def test_the_blocking_client_has_the_same_calls() -> None:
    plain = {name: shown(name, call)[0] for name, call in public(Client).items()}
    assert {name: shown(name, call)[0] for name, call in public(BlockingClient).items()} == plain
    assert shown("", BlockingClient.__init__) == shown("", Client.__init__)


def test_the_page_has_every_call_of_a_repository() -> None:
    told = [row for row in rows(section("Repository")) if "://" not in row[0]]
    wanted = [shown("open_repository", open_repository), *calls_of(EventStreamRepository)]
    _compare(told, wanted)


def _compare(told: list[tuple[str, str]], wanted: list[tuple[str, str]]) -> None:
    lines = [f"missing: | `{call}` | {result} |" for call, result in sorted(set(wanted) - set(told))]
    lines += [f"no more: | `{call}` | {result} |" for call, result in sorted(set(told) - set(wanted))]
    assert not lines, "\n".join(["docs/reference/python.md:", *lines])
    assert len(told) == len(wanted)


def test_the_page_has_an_address_of_each_kind() -> None:
    schemes = {row[0].partition(":")[0] for row in rows(section("Repository")) if "://" in row[0]}
    assert schemes == ADDRESSES.keys() - {"postgres"}  # another name for postgresql


def fields(cls: type) -> list[str]:
    """Its fields, then its properties."""
    own = cls.__match_args__  # type: ignore[attr-defined]  # in the order in which one is made
    properties = [name for name, value in vars(cls).items() if isinstance(value, property)]
    return [*own, *properties]


def test_the_page_has_every_field_of_the_results() -> None:
    for name, told in rows(section("Events and results")):
        assert re.findall(r"`(\w+)`", told) == fields(getattr(allsource.client, name)), name


def test_the_page_has_every_exported_name() -> None:
    assert [name for name in allsource.__all__ if f"`{name}" not in PAGE + ERRORS] == []


def family(cls: type[AllsourceError]) -> set[type[AllsourceError]]:
    return {cls}.union(*map(family, cls.__subclasses__()))


def test_the_page_lists_exactly_the_exported_errors() -> None:
    exported = {cls.__name__ for cls in family(AllsourceError)}.intersection(allsource.__all__)
    general = {"AllsourceError", "OutcomeUnknown", "Rejected"}
    assert {name for name, _ in rows(ERRORS)} == exported - general


def test_every_error_that_a_caller_can_get_is_exported() -> None:
    modules = ("allsource.client.", "allsource.storage.model.errors", "allsource.storage.files.checkpoint")
    defined = {cls.__name__ for cls in family(AllsourceError) if cls.__module__.startswith(modules)}
    internal = {"NotOwner", "MapChanged", "TooManyCheckpoints"}  # retried, or raised only by admin routes
    assert defined - set(allsource.__all__) == internal


@pytest.mark.parametrize("cls", [EventTypes, Typed, Snapshots, MemoryNode])
def test_the_page_has_every_call_of_the_classes_for_applications(cls: type) -> None:
    """Each class has its own table, after a line that starts with the class's name."""
    text = (
        section("Typed events, tests and tracing")
        .partition(f"\n**`{cls.__name__}`**")[2]
        .partition("\n**`")[0]
    )
    making, _ = shown(cls.__name__, cls.__init__)  # type: ignore[misc]
    assert {call for call, _ in rows(text)} == {making, *(call for call, _ in calls_of(cls))}


@pytest.mark.parametrize("package", [allsource.telemetry, allsource.testing, allsource.typed])
def test_the_page_has_every_name_for_applications(package: ModuleType) -> None:
    text = section("Typed events, tests and tracing")
    assert [name for name in package.__all__ if f"`{name}" not in text] == []
