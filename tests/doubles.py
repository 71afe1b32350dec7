"""Compares test doubles and mutants with the product code that they replace, without running their tests.

It reads patches and subclasses whose target is an imported name or a dotted path. It cannot follow a patch
of a local variable.
"""

import ast
import inspect
from collections.abc import Iterator
from pkgutil import resolve_name
from types import ModuleType

Function = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda

_PATCHES = {"setattr", "patch", "object", "_patched"}


def outdated(source: str, *, is_strict: bool) -> Iterator[tuple[int, str]]:
    """The line and the fault of each double that does not fit. Unless `is_strict`, a double may leave out
    optional parameters, which the calls in its test may never pass."""
    nodes = list(ast.walk(ast.parse(source)))
    imported = {
        alias.asname or alias.name: f"{node.module}.{alias.name}"
        for node in nodes
        if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("allsource")
        for alias in node.names
    }
    functions = [node for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
    for node in nodes:
        for target, double in _replacements(node, imported):
            if isinstance(double, ast.Name):
                named = [function for function in functions if function.name == double.id]
                double = named[0] if len(named) == 1 else None
            if fault := _fault(target, double, is_strict=is_strict):
                yield node.lineno, f"{target} {fault}"


def _replacements(node: ast.AST, imported: dict[str, str]) -> Iterator[tuple[str, ast.AST | None]]:
    """The dotted paths that a class or a call replaces, each with its double."""

    def path_of(owner: ast.expr) -> str | None:
        first, dot, rest = ast.unparse(owner).partition(".")
        is_plain = isinstance(owner, ast.Name | ast.Attribute) and first in imported
        return imported[first] + dot + rest if is_plain else None

    match node:
        case ast.ClassDef(bases=[base]) if owner := path_of(base):
            inherited = {name for name in dir(resolve_name(owner)) if not name.startswith("__")}
            for method in node.body:
                if isinstance(method, Function) and method.name in inherited:
                    yield f"{owner}.{method.name}", method
        case ast.Call(ast.Name("Mutant"), [ast.Constant(str(path)), double, _, _]):
            yield f"allsource.{path}", double
        case ast.Call(ast.Name(call) | ast.Attribute(attr=call)) if call in _PATCHES:
            if any(keyword.arg in ("raising", "create") for keyword in node.keywords):
                return
            match [*node.args, None]:
                case [ast.Constant(str(path)), double, *_] if path.startswith("allsource."):
                    yield path, double
                case [base, ast.Constant(str(name)), double, *_] if owner := path_of(base):
                    yield f"{owner}.{name}", double


def _fault(target: str, double: ast.AST | None, *, is_strict: bool) -> str | None:
    owner, _, name = target.rpartition(".")
    try:
        original = inspect.getattr_static(resolve_name(owner), name, None) or resolve_name(target)
    except ImportError, AttributeError:
        return "does not exist"
    if not isinstance(double, Function) or getattr(double, "decorator_list", None):
        return None
    if not inspect.isfunction(original) or not original.__module__.startswith("allsource"):
        return None
    if not isinstance(resolve_name(owner), type | ModuleType):
        original = resolve_name(target)  # bound to its instance
    signature = inspect.signature(original)
    return (
        None
        if _accepts(double.args, signature, is_strict=is_strict)
        else f"takes {list(signature.parameters)}"
    )


def _accepts(double: ast.arguments, original: inspect.Signature, *, is_strict: bool) -> bool:
    parameters = original.parameters.values()
    if any(one.kind in (one.VAR_POSITIONAL, one.VAR_KEYWORD) for one in parameters):
        return True
    passed = [one for one in parameters if (is_strict and not double.kwarg) or one.default is one.empty]
    positional = [*double.posonlyargs, *double.args]
    by_name = {one.name for one in passed if one.kind is one.KEYWORD_ONLY}
    return bool(
        len(positional) - len(double.defaults) <= len(parameters)
        and (double.vararg or len(positional) >= len(passed) - len(by_name))
        and (double.kwarg or by_name <= {one.arg for one in (*double.args, *double.kwonlyargs)})
    )
