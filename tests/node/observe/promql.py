"""Just enough PromQL analysis to find the metrics and labels that an expression uses.

This is not a parser: it blanks out strings and classifies the remaining tokens by their neighbours.
Expressions must put the grouping before its operand: `sum by (x) (...)`.
"""

import re
from collections.abc import Iterator
from typing import NamedTuple

_WORDS = frozenset(("and", "or", "unless", "bool", "offset"))
_STRING = re.compile(r'"(?:[^"\\]|\\.)*"')
_SELECTOR = re.compile(r"(?<![\w$])([a-zA-Z_:][\w:]*)\s*(\{[^}]*\})?")
_GROUPING = re.compile(r"\b(by|without|on|ignoring|group_left|group_right)\s*\(([^)]*)\)")
_JOIN = re.compile(r"\b(on|ignoring)\s*\(")
_WINDOW = re.compile(r"\[[^\]]*\]")


class Use(NamedTuple):
    """A label that an expression depends on, and the metrics that must have it."""

    label: str
    metrics: frozenset[str]
    any_of_them: bool = False


def metrics_in(expression: str) -> set[str]:
    """The names of all metrics."""
    return {name for name, _ in _selectors(expression)}


def labels_in(expression: str) -> Iterator[Use]:
    """Every label of a selector or a grouping."""
    for name, matchers in _selectors(expression):
        for matcher in filter(None, matchers.split(",")):
            label = re.split(r"[=!]", matcher, maxsplit=1)[0].strip()
            yield Use(label, frozenset((name,)))
    plain = _blank(expression)
    for found in _GROUPING.finditer(plain):
        word, labels = found.groups()
        operand = (
            _operand(plain, found.end()) if word in ("by", "without") else _enclosing(plain, found.start())
        )
        for label in filter(None, map(str.strip, labels.split(","))):
            # The result of a join has the labels of one side.
            of_one_side = word.startswith("group_") or (word == "by" and _JOIN.search(operand) is not None)
            is_added = f"group_left ({label})" in operand
            yield Use(label, frozenset(metrics_in(operand)), of_one_side or (word == "on" and is_added))


def grouped_by(expression: str) -> set[str] | None:
    """The labels that remain if the outermost operation is an aggregation with `by`; otherwise None."""
    found = re.match(r"\s*(?:histogram_quantile\([\d.]+,\s*)?\w+\s+by\s*\(([^)]*)\)", expression)
    return {label.strip() for label in found[1].split(",")} if found else None


def _blank(expression: str) -> str:
    return _WINDOW.sub("", _STRING.sub('""', expression))


def _selectors(expression: str) -> Iterator[tuple[str, str]]:
    """Metric names and the contents of their braces."""
    plain = _GROUPING.sub(" ", _blank(expression))
    for found in _SELECTOR.finditer(plain):
        name, braces = found.groups()
        is_called = plain[found.end() :].lstrip().startswith("(")
        if not is_called and name not in _WORDS:
            yield name, (braces or "").strip("{}")


def _operand(plain: str, start: int) -> str:
    """The parenthesized expression that begins at or after `start`."""
    begin = plain.index("(", start)
    depth = 0
    for at in range(begin, len(plain)):
        depth += (plain[at] == "(") - (plain[at] == ")")
        if depth == 0:
            return plain[begin : at + 1]
    raise ValueError(f"unbalanced: {plain}")


def _enclosing(plain: str, position: int) -> str:
    """The innermost parenthesized expression around `position`, or the whole one."""
    for at in reversed(range(position)):
        if plain[at] == "(" and at + len(inner := _operand(plain, at)) > position:
            return inner
    return plain
