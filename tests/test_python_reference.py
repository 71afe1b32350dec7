"""The generated Python reference is current and complete, and `errors.md` lists the exported errors."""

import ast
import inspect
import re
from collections.abc import Callable, Sequence
from importlib import import_module

import pytest

import allsource
from allsource.client import BlockingClient, Client
from allsource.repository.addresses import ADDRESSES
from allsource.storage.model.errors import AllsourceError
from scripts.generators import python_reference
from scripts.generators.python_reference import INTERNAL, PAGE_OF, lookup, markdown
from tests.examples import page

EXPORTED = set(allsource.__all__)
"""Reading `__all__` loads the exporting modules, and so defines the errors that `family` finds."""
ERRORS = page("reference/errors").partition("\n## HTTP\n")[0]


def first_cells(text: str) -> list[str]:
    """The first cell of each table row that begins with code."""
    return re.findall(r"^\| `([^`]+)`", text, re.MULTILINE)


@pytest.mark.completeness
def test_the_pages_are_current() -> None:
    stored = {path: path.read_text() for path in python_reference.FOLDER.iterdir()}
    is_current = stored == python_reference.reference()
    assert is_current, "run: .venv/bin/python scripts/generators/python_reference.py"


@pytest.mark.completeness
def test_every_exported_name_has_an_entry() -> None:
    modules = map(import_module, python_reference.MODULES)
    exported = {name for module in modules for name in getattr(module, "__all__", ())}
    elsewhere = {"JSON", "BINARY", *re.findall(r"`(\w+)`", ERRORS)}
    assert exported - PAGE_OF.keys() - elsewhere == set(), "add them to PAGES in the generator"


@pytest.mark.parametrize("name", PAGE_OF)
def test_every_entry_and_method_has_a_docstring(name: str) -> None:
    value = lookup(name)
    assert value.__doc__
    members = python_reference.members(name) if inspect.isclass(value) else {}
    assert [key for key, member in members.items() if callable(member) and not inspect.getdoc(member)] == []


@pytest.mark.parametrize("name", INTERNAL)
def test_the_members_that_the_pages_omit_exist(name: str) -> None:
    cls = lookup(name)
    declared = {attribute.name for attribute in python_reference.declared_attributes(cls)}
    assert set(INTERNAL[name].split()) - declared - set(dir(cls)) == set()


def test_an_entry_has_the_signature_with_aliases_written_out_and_the_docstring() -> None:
    text = python_reference.render(python_reference.PAGES["client"])
    entry = text.partition("### `Client.read_stream`\n")[2].partition("\n### ")[0]
    assert "async def read_stream(\n    stream: str,\n    *,\n" in entry
    assert 'consistency: Literal["linearizable", "local"] = "linearizable",' in entry
    assert markdown(Client.read_stream.__doc__, "Client") in entry


type Values[V] = V | Sequence[V]
type Decide[S, V] = Callable[[S], Values[V] | None]
type Quoted = Client | BlockingClient


@pytest.mark.parametrize(
    ("annotation", "expected"),
    [
        ("Values", "V | Sequence[V]"),
        ("Quoted | None", "Client | BlockingClient | None"),
        ("Values[V]", "V | Sequence[V]"),
        ("list[Values[int]] | None", "list[int | Sequence[int]] | None"),
        ("Values[int | None] | None", "int | None | Sequence[int | None]"),
        ("Decide[list[V], S]", "Callable[[list[V]], S | Sequence[S] | None]"),
        ("Decide[Values[int], str]", "Callable[[int | Sequence[int]], str | Sequence[str] | None]"),
        ("Literal['Values'] | module.Values", 'Literal["Values"] | module.Values'),
    ],
)
def test_an_alias_is_written_out_with_its_arguments(annotation: str, expected: str) -> None:
    assert python_reference.expanded(annotation, __name__) == expected


def test_every_signature_is_valid_python_and_subscripts_only_names() -> None:
    text = "".join(python_reference.reference().values())
    signatures = re.findall(r"^```py\n(.*?)\n```$", text, re.MULTILINE | re.DOTALL)
    assert len(signatures) > 100
    trees = [ast.parse(re.sub("^class ", "def ", signature) + ": ...") for signature in signatures]
    generics = [node.value for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Subscript)]
    assert [ast.unparse(each) for each in generics if not isinstance(each, ast.Name | ast.Attribute)] == []


def test_an_example_becomes_a_code_block_and_a_public_name_a_link() -> None:
    docstring = """Takes an `Event`, or another `Event`::

        print(`Mark`)

    See `BlockingClient` and `Client`."""
    assert markdown(docstring, "Client") == (
        "Takes an [`Event`](events.md#event), or another `Event`:\n\n```python\nprint(`Mark`)\n```\n\n"
        "See [`BlockingClient`](#blockingclient) and `Client`."
    )


def test_a_method_links_to_its_own_entry_and_an_unindented_example_is_code() -> None:
    assert markdown("See `Client.find`, or `append`::\n\n    find()", "Typed") == (
        "See [`Client.find`](client.md#clientfind), or `append`:\n\n```python\nfind()\n```"
    )


def entry_of(name: str) -> str:
    text = "".join(path.read_text() for path in python_reference.FOLDER.iterdir())
    return text.partition(f"# `{name}`\n")[2].partition("\n#")[0]


def test_a_signature_is_left_out_only_if_the_client_has_the_same_parameters() -> None:
    same = entry_of("EventStreamRepository.read_tag")
    assert "def read_tag(" not in same
    assert "returns `TagEventList`" in same
    assert "async def append(\n    *appends" in entry_of("EventStreamRepository.append")


def test_the_entry_of_a_synonym_names_the_one_to_use() -> None:
    table = page("reference/python").partition("\n## Synonyms\n")[2]
    rows = re.findall(r"^\| `(.+)` \| `(.+)` \|$", table, re.MULTILINE)
    assert ("get_mark", "read_mark") in rows
    for synonym, preferred in rows:
        entry = entry_of(synonym) or entry_of(f"EventStreamRepository.{synonym}")
        assert re.search(rf"(Prefer |Another name for \[)`{preferred}\b", entry), synonym


def parameters_by_call(cls: type) -> dict[str, list[tuple[str, object, object]]]:
    calls = [name for name in dir(cls) if name == "__init__" or not name.startswith("_")]
    return {
        name: [
            (p.name, p.kind, p.default) for p in inspect.signature(getattr(cls, name)).parameters.values()
        ]
        for name in calls
    }


def test_the_blocking_client_has_the_same_calls() -> None:
    """The reference lists them only once."""
    assert parameters_by_call(BlockingClient) == parameters_by_call(Client)


def test_the_guide_has_an_address_of_each_kind() -> None:
    section = page("guides/embedded").partition("\n## Addresses\n")[2].partition("\n## ")[0]
    schemes = {address.partition(":")[0] for address in first_cells(section)}
    assert schemes == ADDRESSES.keys() - {"postgres"}  # another name for postgresql


def family(cls: type[AllsourceError]) -> set[type[AllsourceError]]:
    return {cls}.union(*map(family, cls.__subclasses__()))


@pytest.mark.completeness
def test_the_page_lists_exactly_the_exported_errors() -> None:
    exported = {cls.__name__ for cls in family(AllsourceError)} & EXPORTED
    general = {"AllsourceError", "OutcomeUnknown", "Rejected"}
    assert set(first_cells(ERRORS)) == exported - general


@pytest.mark.completeness
def test_every_error_that_a_caller_can_get_is_exported() -> None:
    modules = ("allsource.client.", "allsource.storage.model.errors", "allsource.storage.files.checkpoint")
    defined = {cls.__name__ for cls in family(AllsourceError) if cls.__module__.startswith(modules)}
    internal = {"NotOwner", "MapChanged", "TooManyCheckpoints"}  # retried, or raised only by admin routes
    assert defined - EXPORTED == internal
