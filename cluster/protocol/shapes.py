"""Declares the shape of an array on the wire once, and generates its decoder, encoder and documentation.

A `Shape` lists the elements of an array in order, each with its type. From that it derives `read`, which
validates an array and builds the value; `listed`, the reverse; and `text`, the notation of PROTOCOL.md.

`read` and `listed` are compiled from generated source when the shape is created, as `dataclasses` does for
`__init__`. They are the hot loops of the protocol, and interpreting a list of elements costs three times as
much as the generated comparisons. The source is built only from this repository's own names, never from
received data.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, NoReturn

from allsource.cluster.protocol.payload import UINT_MAX, malformed, shown
from allsource.storage.model.expected import ANY, EXISTS

PARTITION_MAX = 65_535
"""A record's header has 16 bits for the partition."""


class Source(NamedTuple):
    """Generated decoder source: its statements, the expression for the value, and the names that they
    use."""

    lines: list[str]
    value: str
    known: dict[str, Any]


@dataclass(frozen=True, slots=True)
class Element:
    """The type of one element of an array."""

    text: str
    """The type's name in PROTOCOL.md; empty for an unsigned integer."""
    test: str
    """A Python expression in `{0}` that is true for a valid value. Types are exact: `True` is not a
    number."""
    source: Callable[[str], Source] | None = None
    """Generates the decoder for the variable with the given name; None if the value needs no decoding. The
    generated variables start with that name, and the generated code raises `ProtocolError`."""
    listed: str = ""
    """A Python expression in `value` to encode instead of `value.name`."""


def _whole(low: int, high: int, text: str = "") -> Element:
    return Element(text, f"type({{0}}) is int and {low} <= {{0}} <= {high}")


UINT = _whole(0, UINT_MAX)
PARTITION = _whole(0, PARTITION_MAX)
EXPECTED = _whole(EXISTS, UINT_MAX, "int")
"""An expected version: see `storage.model.expected`."""
EXPECTED_TAG = _whole(ANY, UINT_MAX, "int")
"""The number of a tag's newest event, or `ANY`."""
OPTIONAL_PARTITION = _whole(-1, PARTITION_MAX, "int")
BOOL = Element("bool", "type({0}) is bool")
STR = Element("str", "type({0}) is str")
BIN = Element("bin", "type({0}) is bytes")
MAP = Element("map", "type({0}) is dict")


class Shape:
    """An array with a fixed list of elements.

    `head` names the leading elements, which the caller has already checked. The last of them is the
    `number` that identifies the shape; the others, such as an id, belong to the caller. `make` takes the
    values of `elements` in order. `name` appears in errors and in PROTOCOL.md.

    `later` gives defaults for the last elements, which an older version does not send. A shape with
    `later`, even an empty one, is *open*: further elements from a newer version are ignored. This lets
    nodes of two versions communicate.
    """

    def __init__(
        self,
        name: str,
        make: Callable[..., Any],
        elements: Mapping[str, Element],
        *,
        head: Sequence[str] = (),
        number: int | None = None,
        later: Mapping[str, Any] | None = None,
    ) -> None:
        self.name = name
        self.text = ", ".join(
            f"{called}: {element.text}" if element.text else called for called, element in elements.items()
        )
        self._head = tuple(head)
        self._number = number
        self._make = make
        self._later = None if later is None else tuple(later.values())
        assert tuple(later or ()) == tuple(elements)[len(elements) - len(later or ()) :], (
            f"{name}: not the last"
        )
        self.elements = dict(elements)
        in_order = getattr(make, "_fields", tuple(elements))
        assert tuple(elements) == in_order, f"{name}: its elements are not in the order of its fields"
        self._rule = f"{name} is [{', '.join([*head, *([self.text] if self.text else [])])}]"
        self._tests = {
            called: _compiled(f"lambda value: {element.test.format('value')}")
            for called, element in elements.items()
        }
        self.read = self._compiled_read()
        """Decodes an array. Raises `ProtocolError` if it does not have this shape."""
        self.listed = self._compiled_listed()
        """Returns the array to pack. Its arguments are the head without the number, and then the value."""

    def fitted(self, item: list[Any]) -> list[Any]:
        """Pad or trim an array from another version to the elements that this version knows."""
        lacking = len(self._head) + len(self.elements) - len(item)
        if self._later is None or lacking > len(self._later):
            self.refused(item)
        if lacking < 0:
            return item[:lacking]
        return [*item, *self._later[len(self._later) - lacking :]]

    def refused(self, item: Any) -> NoReturn:
        """Raise the error for an invalid array. This must be cheap: one frame can contain a thousand."""
        shape = self._rule
        if type(item) is not list:
            raise malformed(f"{shown(item)}; {shape}")
        values = item[len(self._head) :]
        if len(values) != len(self.elements):
            raise malformed(f"{len(item)} elements; {shape}")
        for (called, test), value in zip(self._tests.items(), values, strict=True):
            if not test(value):
                raise malformed(f"{called} is {shown(value)}; {shape}")
        raise AssertionError("an item that matches the shape was rejected")

    def source(self, item: str) -> Source:
        """The decoder source for the list in the variable `item`."""
        names = [f"{item}_{number}" for number in range(len(self.elements))]
        known: dict[str, Any] = {
            f"{item}_refused": self.refused,
            f"{item}_fitted": self.fitted,
            f"{item}_make": self._make,
        }
        tests, inner, values = [], [], []
        for name, element in zip(names, self.elements.values(), strict=True):
            tests.append(element.test.format(name))
            if element.source is None:
                values.append(name)
                continue
            lines, value, more = element.source(name)
            inner += lines
            values.append(value)
            known.update(more)
        refused, make = f"{item}_refused({item})", f"{item}_make"
        if self._make is tuple:
            made = _tuple(values)
        elif not _is_named_tuple(self._make):
            made = f"{make}({', '.join(values)})"
        else:  # skip the named tuple's Python constructor
            known["new"] = tuple.__new__
            made = f"new({make}, {item if values == names and not self._head else _tuple(values)})"
        lines = [
            f"if len({item}) != {len(self._head) + len(names)}: {item} = {item}_fitted({item})",
            f"{_tuple(['_'] * len(self._head) + names)} = {item}",
            f"if not ({' and '.join(tests) or 'True'}): {refused}",
            *inner,
        ]
        return Source(lines, made, known)

    def _compiled_read(self) -> Callable[[list[Any]], Any]:
        return _function(self.source("item"))

    def _compiled_listed(self) -> Callable[..., tuple[Any, ...]]:
        first = list(self._head[:-1])
        items = [*first, *([] if self._number is None else [str(int(self._number))])]
        if _is_named_tuple(self._make) and not any(element.listed for element in self.elements.values()):
            items.append("*value")
        else:
            items += [element.listed or f"value.{called}" for called, element in self.elements.items()]
        return _compiled(f"lambda {', '.join([*first, 'value'])}: {_tuple(items)}")


def array(
    of: Element | Shape,
    *,
    called: str = "",
    into: type[Any] = tuple,
    listed: str = "",
    most: int | None = None,
) -> Element:
    """A variable-length array, with at most `most` items if that is given. `called` names an item in
    PROTOCOL.md, and `into` is tuple or list."""
    inner = called or (f"[{of.text}]" if isinstance(of, Shape) else of.text)
    if not isinstance(of, Shape) and called and of.text:
        inner = f"{called}: {of.text}"

    def source(name: str) -> Source:
        one, found = f"{name}_one", f"{name}_found"
        if isinstance(of, Shape):
            lines, made, known = of.source(one)
            lines = [
                f"{found} = []",
                f"for {one} in {name}:",
                f"    if type({one}) is not list: {one}_refused({one})",
                *[f"    {line}" for line in lines],
                f"    {found}.append({made})",
            ]
        else:
            found = name
            known = {f"{one}_refused": _refuser(inner)}
            lines = [
                f"for {one} in {name}:",
                f"    if not ({of.test.format(one)}): {one}_refused({one})",
            ]
        return Source(lines, found if into is list else f"tuple({found})", known)

    test = "type({0}) is list" if most is None else f"type({{0}}) is list and len({{0}}) <= {most}"
    return Element(f"[{inner}, ...]", test, source, listed)


def nested(of: Shape) -> Element:
    """A nested array of this shape. PROTOCOL.md refers to it by the element's name."""
    return Element("", "type({0}) is list", of.source)


def _refuser(what: str) -> Callable[[Any], NoReturn]:
    def refused(value: Any) -> NoReturn:
        raise malformed(f"{shown(value)} in an array of {what}")

    return refused


def _is_named_tuple(make: Callable[..., Any]) -> bool:
    return isinstance(make, type) and issubclass(make, tuple) and hasattr(make, "_fields")


def _tuple(items: list[str]) -> str:
    return f"({''.join(f'{item}, ' for item in items)})"


def _function(source: Source) -> Callable[[list[Any]], Any]:
    lines, value, known = source
    names = dict(known)
    exec("def made(item):\n" + "".join(f"    {line}\n" for line in [*lines, f"return {value}"]), names)
    made: Callable[[list[Any]], Any] = names["made"]
    return made


def _compiled(source: str) -> Callable[..., Any]:
    made: Callable[..., Any] = eval(source, {})
    return made
