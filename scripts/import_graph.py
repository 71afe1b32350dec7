"""Print the product's import graph and its cycles. Exit with status 1 if there is a cycle.

    python scripts/import_graph.py            counts and cycles for each package
    python scripts/import_graph.py --arrows   every edge too

Each package has a graph of its children: the modules and subpackages directly inside it, without its
`__init__.py`. An edge means that one child imports from another. Imports under `TYPE_CHECKING` and inside
functions count. The script needs only the standard library.
"""

import argparse
import ast
import sys
from collections.abc import Iterable, Iterator
from functools import cache
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parent.parent
TOP_FOLDERS = ("cli", "cluster", "common", "config", "node", "sdk", "storage")
"""The top-level folders of the product. `sdk` is the package `allsource`, and the others are inside it."""


class Module(NamedTuple):
    """A Python file of the product and its import name."""

    name: str
    path: Path
    is_package: bool


class Import(NamedTuple):
    """One import: its target, its `file:line`, and whether it runs when the module is loaded."""

    target: str
    where: str
    at_load: bool


def imported_as(top: str) -> str:
    """The import name of a top-level folder."""
    return "allsource" if top == "sdk" else f"allsource.{top}"


@cache
def modules() -> tuple[Module, ...]:
    """Every module of the product."""
    found = []
    for top in TOP_FOLDERS:
        for path in sorted((ROOT / top).rglob("*.py")):
            parts = list(path.relative_to(ROOT).with_suffix("").parts)
            is_package = parts[-1] == "__init__"
            name = ".".join([imported_as(top), *(parts[1:-1] if is_package else parts[1:])])
            found.append(Module(name, path, is_package))
    return tuple(found)


@cache
def names() -> frozenset[str]:
    """The import names of all modules."""
    return frozenset(module.name for module in modules())


@cache
def imports_of(module: Module) -> tuple[Import, ...]:
    """Every import of the module, including those under `TYPE_CHECKING` and inside functions.

    `from a import b` counts as `a.b` if that is one of the product's modules, and as `a` otherwise.
    """
    tree = ast.parse(module.path.read_text())
    return tuple(sorted(set(_imports(tree, module, at_load=True))))


def _imports(tree: ast.AST, module: Module, *, at_load: bool) -> Iterator[Import]:
    for node in ast.iter_child_nodes(tree):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield Import(alias.name, where_of(module.path, node), at_load)
        elif isinstance(node, ast.ImportFrom):
            base = _absolute(node, module)
            for alias in node.names:
                full = f"{base}.{alias.name}"
                yield Import(full if full in names() else base, where_of(module.path, node), at_load)
        elif not isinstance(node, ast.expr):  # most nodes are expressions, which contain no statement
            inner = at_load and not (_is_lazy(node) or _is_for_types(node))
            yield from _imports(node, module, at_load=inner)


def _is_lazy(node: ast.AST) -> bool:
    return isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)


def _is_for_types(node: ast.AST) -> bool:
    return isinstance(node, ast.If) and ast.unparse(node.test).endswith("TYPE_CHECKING")


def _absolute(node: ast.ImportFrom, module: Module) -> str:
    if node.level == 0:
        return node.module or ""
    package = module.name.split(".")
    package = package[: len(package) - node.level + module.is_package]
    return ".".join([*package, *([node.module] if node.module else [])])


def where_of(path: Path, node: ast.stmt | ast.expr) -> str:
    """`file:line`, relative to the repository's root."""
    return f"{path.relative_to(ROOT)}:{node.lineno}"


def folders() -> list[str]:
    """The import names of all packages, each before its subpackages."""
    return sorted(module.name for module in modules() if module.is_package)


def children(folder: str) -> set[str]:
    """The unqualified names of the modules and subpackages directly inside a package."""
    prefix = folder + "."
    return {name[len(prefix) :].partition(".")[0] for name in names() if name.startswith(prefix)}


def arrows(folder: str) -> set[tuple[str, str]]:
    """The `(importer, imported)` edges between the children of a package."""
    prefix = folder + "."
    found = set()
    for module in modules():
        if module.name.startswith(prefix):
            here = module.name[len(prefix) :].partition(".")[0]
            for target, _, _ in imports_of(module):
                there = target[len(prefix) :].partition(".")[0] if target.startswith(prefix) else here
                if there != here:
                    found.add((here, there))
    return found


def cycles(folder: str) -> list[set[str]]:
    """The groups of a package's children that import each other, directly or indirectly."""
    return cycles_in(arrows(folder))


def cycles_in(graph: Iterable[tuple[str, str]]) -> list[set[str]]:
    """The groups of vertices that can reach each other along these `(from, to)` edges."""
    edges: dict[str, set[str]] = {}
    for here, there in graph:
        edges.setdefault(here, set()).add(there)
    reach = {start: _reachable(start, edges) for start in edges}
    found: list[set[str]] = []
    for start in sorted(reach):
        cycle = {other for other in reach[start] if start in reach.get(other, set())}
        if cycle and cycle not in found:
            found.append(cycle)
    return found


def _reachable(start: str, edges: dict[str, set[str]]) -> set[str]:
    found: set[str] = set()
    todo = [start]
    while todo:
        for there in edges.get(todo.pop(), ()):
            if there not in found:
                found.add(there)
                todo.append(there)
    return found


def loaded_by(name: str) -> set[str]:
    """Every module of the product that importing `name` loads, including the parent packages."""
    by_name = {module.name: module for module in modules()}
    found: set[str] = set()
    todo = [name]
    while todo:
        parts = todo.pop().split(".")
        for end in range(2, len(parts) + 1):
            one = ".".join(parts[:end])
            if one in by_name and one not in found:
                found.add(one)
                todo += [target for target, _, at_load in imports_of(by_name[one]) if at_load]
    return found


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.split("\n\n")[0])
    parser.add_argument("--arrows", action="store_true", help="print every edge")
    options = parser.parse_args()
    print(f"{'package':<32}  children   edges  cycles")
    bad = 0
    for folder in folders():
        inside, found, found_cycles = children(folder), arrows(folder), cycles(folder)
        if len(inside) < 2:
            continue
        bad += len(found_cycles)
        shown = "; ".join(" ".join(sorted(cycle)) for cycle in found_cycles) or "-"
        print(f"{folder:<32} {len(inside):>9} {len(found):>7}  {shown}")
        if options.arrows:
            for here, there in sorted(found):
                print(f"    {here} -> {there}")
    return int(bad > 0)


if __name__ == "__main__":
    sys.exit(main())
