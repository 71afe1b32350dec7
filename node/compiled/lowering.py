"""Rewrites the copy of a module that mypyc reads.

Only declarations change, and every line keeps its number, so tracebacks match the source.

- A constant becomes `Final`, which saves a lookup by name on each use.
- A `NativeStruct` becomes a native class, whose fields are those of a C struct. It keeps their types as
  text, for `protocol.layout`.
- The field types of other structs and of named tuples are quoted. Otherwise mypyc would reduce
  `Annotated[int, Meta(ge=0)]` to `int`, and msgspec would decode untrusted input without its bounds.
- Exceptions stay ordinary classes.
- The classes in `modules.OPEN` and `modules.INTERPRETED` are marked, and `__slots__` are dropped.

Three constructs that mypyc silently miscompiles are rejected here. `modules` lists its other differences.
"""

import ast
import re

from allsource.node.compiled.modules import INTERPRETED, OPEN

_CONSTANT = re.compile(r"_?([A-Z][A-Z_0-9]+|[a-z][a-z_0-9]+)")
"""Matches every module-level name except those of types and type variables."""
_FUTURE = "from __future__ import annotations"
_STRUCTS = "allsource.node.compiled.structs"


def lowered(module: str, source: str) -> str:
    """The text to compile for this module. `source` must be formatted by ruff. Raises `ValueError` for a
    construct that has to be rewritten."""
    tree, lines = ast.parse(source), _ModuleText(source)
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            _check_handlers(f"{module}.{node.name}", node)
    imports = f"{_FUTURE}; from typing import TYPE_CHECKING, Final"
    if module != _STRUCTS:
        imports += f"; from {_STRUCTS} import LoweredStruct, interpreted"
    _add_imports(imports, tree, lines)
    for statement in tree.body:
        match statement:
            case ast.Assign(targets=[ast.Name(id=name)]) if _CONSTANT.fullmatch(name):
                lines.edit(statement, f"^{name} =", f"{name}: Final =")
            case ast.ClassDef():
                _lower_class(f"{module}.{statement.name}", statement, lines)
    return lines.text()


def _add_imports(imports: str, tree: ast.Module, lines: _ModuleText) -> None:
    """They take the place of the empty lines around the module's own imports."""
    own = [each for each in tree.body if isinstance(each, ast.Import | ast.ImportFrom)]
    lines.put_above(own[0] if own else tree.body[1], imports)
    if own:
        lines.put_below(own[-1], "if TYPE_CHECKING: from mypy_extensions import mypyc_attr")


def _check_handlers(name: str, function: ast.AST) -> None:
    """Reject handlers that bind one name to different exception types. mypyc gives the name a single type
    per function, so the second handler can raise `TypeError` before its first line."""
    caught: dict[str, str] = {}
    for node in ast.walk(function):
        if isinstance(node, ast.ExceptHandler) and node.name and node.type:
            type_ = ast.unparse(node.type)
            if (other := caught.setdefault(node.name, type_)) != type_:
                raise ValueError(
                    f"{name}: {other} and {type_} are both caught as `{node.name}`; rename one"
                )


def _lower_class(name: str, cls: ast.ClassDef, lines: _ModuleText) -> None:
    bases = [ast.unparse(base) for base in cls.bases]
    fields = [statement for statement in cls.body if isinstance(statement, ast.AnnAssign)]
    options = [ast.unparse(keyword) for keyword in cls.keywords]
    is_packed = bases in (["PackedStruct"], ["Part"], ["Append"])
    if options and bases != ["NativeStruct"] and not (is_packed and options == ["frozen=True"]):
        raise ValueError(f"{name}: mypyc drops {', '.join(options)}; inherit it (storage.model.structs)")
    if name in INTERPRETED or any(base.endswith(("Error", "Exception")) for base in bases):
        lines.put_above(cls, "@interpreted")
    elif name in OPEN:
        lines.put_above(cls, "@mypyc_attr(allow_interpreted_subclasses=True)")
    elif name == f"{_STRUCTS}.LoweredStruct":
        lines.put_above(cls, "@mypyc_attr(acyclic=True)")
    elif bases == ["NativeStruct"]:
        _lower_struct(cls, fields, lines)
    elif is_packed or bases in (["msgspec.Struct"], ["NamedTuple"]):
        for field in fields:
            if isinstance(field.annotation, ast.BinOp) and bases != ["NamedTuple"]:
                raise ValueError(f"{name}: mypyc turns a union into `type`, which msgspec cannot decode")
            field.annotation = ast.Constant(ast.unparse(field.annotation))
            lines.replace(field, ast.unparse(field))
    for statement in cls.body:
        match statement:
            case ast.Assign(targets=[ast.Name(id="__slots__")]):
                lines.replace(statement, "pass")


def _lower_struct(cls: ast.ClassDef, fields: list[ast.AnnAssign], lines: _ModuleText) -> None:
    names, types, parameters, assignments = [], [], [], []
    for field in fields:
        name, type_ = ast.unparse(field.target), ast.unparse(field.annotation)
        parameter, value = ast.unparse(field), name
        match field.value:
            case ast.Call(keywords=[ast.keyword(arg="default_factory", value=factory)]):
                parameter = f"{name}: {type_} | None = None"
                value = f"{ast.unparse(factory)}() if {name} is None else {name}"
        names.append(name)
        types.append(type_)
        parameters.append(parameter)
        assignments.append(f"self.{name} = {value}")
        lines.replace(field, f"{name}: {type_}")
    lines.edit(cls, r"\(NativeStruct.*\)", "(LoweredStruct)")
    lines.edit(
        fields[0], "^    ", f"    __struct_fields__ = {tuple(names)}; __struct_types__ = {tuple(types)}; "
    )
    lines.put_below(
        cls, f"    def __init__(self, {', '.join(parameters)}) -> None: {'; '.join(assignments)}"
    )
    if "gc=False" in map(ast.unparse, cls.keywords):
        lines.put_above(cls, "@mypyc_attr(acyclic=True)")


class _ModuleText:
    """A module's text, edited without moving any line. Added lines replace empty ones."""

    def __init__(self, source: str) -> None:
        self._source = source.split("\n")
        self._lines = self._source.copy()

    def text(self) -> str:
        return "\n".join(self._lines)

    def edit(self, statement: ast.stmt, pattern: str, new: str) -> None:
        """Substitute `new` for `pattern` in a statement's first line."""
        at = statement.lineno - 1
        self._lines[at], count = re.subn(pattern, new, self._lines[at])
        assert count == 1, f"line {statement.lineno} has no {pattern}"

    def replace(self, statement: ast.stmt, new: str) -> None:
        """Replace a statement with one line. A trailing comment is kept, because it may be meant for
        mypy."""
        first, end = statement.lineno - 1, statement.end_lineno or statement.lineno
        comment = self._source[end - 1].encode()[statement.end_col_offset :].decode()
        self._lines[first:end] = [" " * statement.col_offset + new + comment] + [""] * (end - first - 1)

    def put_above(self, statement: ast.stmt, new: str) -> None:
        self._put(statement.lineno - 2, new)

    def put_below(self, statement: ast.stmt, new: str) -> None:
        self._put(statement.end_lineno or statement.lineno, new)

    def _put(self, at: int, new: str) -> None:
        assert not self._lines[at], f"line {at + 1} must be empty, to take: {new}"
        self._lines[at] = new
