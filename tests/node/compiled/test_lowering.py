"""The lowered source that mypyc compiles. It is still Python, so these tests run it without a compiler."""

import ast
import copy
import re
from importlib import import_module
from typing import Any

import pytest

from allsource.node.compiled import loading
from allsource.node.compiled.lowering import lowered
from allsource.node.compiled.modules import INTERPRETED, MODULES, OPEN

HEAD = "\nimport os\n\n"


def source_of(module: str) -> str:
    return loading.ROOT.joinpath(*module.split(".")[1:]).with_suffix(".py").read_text()


def functions_in(text: str) -> set[tuple[int, str]]:
    kinds = ast.FunctionDef | ast.AsyncFunctionDef
    return {(node.lineno, ast.dump(node)) for node in ast.walk(ast.parse(text)) if isinstance(node, kinds)}


@pytest.mark.long
@pytest.mark.parametrize("module", sorted(MODULES))
def test_no_function_is_changed_or_moved(module: str) -> None:
    source = source_of(module)
    assert functions_in(source) <= functions_in(lowered(module, source))


@pytest.mark.parametrize("name", sorted(OPEN | INTERPRETED))
def test_the_classes_that_are_named_exist(name: str) -> None:
    module, _, cls = name.rpartition(".")
    assert re.search(rf"^class {cls}\b", source_of(module), re.MULTILINE)


def test_interpreted_code_subclasses_only_the_open_classes() -> None:
    """A compiled method raises `TypeError` for an instance of any other subclass, also of an exception."""
    import_module("allsource.node.daemon")
    classes = {
        one for name in MODULES for one in vars(import_module(name)).values() if isinstance(one, type)
    }
    subclassed = {
        f"{base.__module__}.{base.__name__}"
        for base in classes
        if base.__module__ in MODULES and not getattr(base, "_is_protocol", False)
        for each in type.__subclasses__(base)
        if each.__module__.startswith("allsource.") and each.__module__ not in MODULES
    }
    assert subclassed
    assert subclassed <= OPEN


def test_constants_become_final_and_types_and_variables_do_not() -> None:
    left = 'VARIED: int = 2\nAlias = int | str\n_T = TypeVar("_T")\n'
    assert lowered("m", f"{HEAD}MOST = 1\n{left}").endswith(f"MOST: Final = 1\n{left}")


def test_the_bounds_of_a_field_are_kept_as_text() -> None:
    text = lowered(
        "m", HEAD + "class A(NamedTuple):\n    a: Annotated[\n        int, B\n    ] = 1  # why\n"
    )
    assert text.endswith("    a: 'Annotated[int, B]' = 1  # why\n\n\n")


@pytest.mark.pure
def test_a_native_struct_is_made_compared_copied_and_printed_as_before() -> None:
    names: dict[str, Any] = {}
    fields = "    a: int\n    b: str = 'b'\n    c: list[int] = field(default_factory=list)\n"
    exec(lowered("m", f"{HEAD}class A(NativeStruct, frozen=True):\n{fields}"), names)
    made = names["A"]
    assert repr(made(1)) == "A(a=1, b='b', c=[])"
    assert made(1).c is not made(1).c
    assert made(1, c=[2]) == copy.copy(made(1, "b", [2])) != made(1)


def test_options_that_mypyc_would_drop_are_refused() -> None:
    """Without `array_like`, a compiled node would write log records as maps, which no other node can
    read."""
    with pytest.raises(ValueError, match=r"m\.A: mypyc drops array_like=True"):
        lowered("m", HEAD + "class A(msgspec.Struct, array_like=True):\n    a: int\n")


def test_a_union_in_a_decoded_struct_is_refused() -> None:
    """A compiled node cannot decode such a field, and would quarantine every restored partition."""
    with pytest.raises(ValueError, match=r"m\.A: mypyc turns a union"):
        lowered("m", HEAD + "class A(msgspec.Struct):\n    a: tuple[int, int] | None = None\n")


def test_handlers_that_mypyc_would_confuse_are_refused() -> None:
    """Guards against a driver that keeps running after an exception and then acknowledges an append."""
    text = (
        HEAD + "def f():\n    try: g()\n    except Ours as error: pass\n    except Exception as %s: pass\n"
    )
    lowered("m", text % "other")
    with pytest.raises(ValueError, match=r"m\.f: Ours and Exception are both caught as `error`"):
        lowered("m", text % "error")


def test_a_module_without_the_future_import_gets_the_imports_too() -> None:
    namespace: dict[str, object] = {}
    exec(lowered("allsource.example", '"""A module."""\n\nimport os\n\nNAME = os.name\n'), namespace)
    assert {"Final", "NAME"} <= namespace.keys()
